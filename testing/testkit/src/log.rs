//! Collects the log of one test, while other tests run in the same process.

/// Writes this thread's events from a level on to a file, until the result is dropped: `log_this_thread!(WARN, file)`.
///
/// The calling crate must depend on `tracing-subscriber`.
#[macro_export]
macro_rules! log_this_thread {
    ($level:ident, $file:expr) => {{
        use ::tracing_subscriber::filter::LevelFilter;
        use ::tracing_subscriber::util::SubscriberInitExt;
        // While there is only one subscriber, `tracing` 0.1.45 lets the first thread that reaches an event decide
        // whether it is enabled. Another test's thread has no subscriber, and would disable it for this one too.
        let second = ::tracing_subscriber::fmt().with_max_level(LevelFilter::OFF).finish().set_default();
        let subscriber = ::tracing_subscriber::fmt().with_max_level(LevelFilter::$level).with_writer($file);
        // Dropped in this order, the guards restore the thread's earlier subscriber.
        (subscriber.finish().set_default(), second)
    }};
}

#[cfg(test)]
mod tests {
    #[test]
    fn event_is_logged_although_another_thread_has_reached_it_first() {
        let warn = |thread: &str| tracing::event!(tracing::Level::WARN, "from {thread}");
        let file = tempfile::NamedTempFile::new().unwrap();
        let _logging = log_this_thread!(WARN, file.reopen().unwrap());
        std::thread::spawn(move || warn("another test")).join().unwrap();
        warn("this test");
        let log = std::fs::read_to_string(file.path()).unwrap();
        assert!(log.contains("from this test") && !log.contains("from another test"), "{log}");
    }
}

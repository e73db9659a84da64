//! The text of a fence: it fits an HTTP header, and gives the same fence back.

#![no_main]

use libfuzzer_sys::fuzz_target;
use pilotman::Fence;

fuzz_target!(|text: &str| {
    let (lock, source) = text.split_once('\n').unwrap_or((text, "redis/mutex"));
    for fence in [text.parse(), Fence::new(lock, source, u64::MAX)].into_iter().flatten() {
        let shown = fence.to_string();
        assert!(shown.bytes().all(|byte| byte.is_ascii_graphic()), "{shown}");
        assert_eq!(shown.parse::<Fence>().unwrap(), fence);
    }
});

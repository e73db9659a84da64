//! Helpers shared by the programs in `src/bin`.

#![forbid(unsafe_code)]

use std::{env, io, process, thread};

use pilotman_testkit::servers;

/// The error type of the examples.
pub type Error = Box<dyn std::error::Error + Send + Sync>;

/// Returns the URL in `PILOTMAN_BACKEND`. If that is unset, starts a temporary server on loopback and returns its URL.
/// `server` is `redis` or `postgres`. The server stops when the program exits.
///
/// # Errors
///
/// When the server is not installed or doesn't start.
pub fn backend(server: &str) -> io::Result<String> {
    match env::var("PILOTMAN_BACKEND") {
        Ok(url) => Ok(url),
        Err(_) => Ok(servers::shared(server)?.url().to_owned()),
    }
}

/// Returns the URLs of the service's database and of its locks, from `DATABASE_URL` and `PILOTMAN_BACKEND`.
///
/// Without the first, starts a temporary PostgreSQL. Without the second, the locks are in the database, or on a
/// temporary Redis if the program's argument is `redis`.
///
/// # Errors
///
/// When the argument is unknown, or a server is not installed or doesn't start.
pub fn service_urls() -> io::Result<(String, String)> {
    let own_database = env::var("DATABASE_URL").ok();
    let is_temporary = own_database.is_none();
    let database = match own_database {
        Some(url) => url,
        None => servers::shared("postgres")?.url().to_owned(),
    };
    let locks = match env::args().nth(1).as_deref() {
        None | Some("postgres") => env::var("PILOTMAN_BACKEND").unwrap_or_else(|_| database.clone()),
        Some("redis") => backend("redis")?,
        Some(other) => return Err(io::Error::other(format!("unknown server '{other}'; use postgres or redis"))),
    };
    // The user's own URLs may contain passwords.
    if is_temporary && env::var_os("PILOTMAN_BACKEND").is_none() {
        println!("a second copy: DATABASE_URL={database} PILOTMAN_BACKEND={locks} PORT=3001 cargo example service");
    }
    Ok((database, locks))
}

/// Makes this process exit when its parent dies. Standard input must be a pipe from the parent: a thread waits for that
/// pipe to close.
pub fn exit_with_parent() {
    thread::spawn(|| {
        let _ = io::copy(&mut io::stdin(), &mut io::sink());
        process::exit(1);
    });
}

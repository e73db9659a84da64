//! Programs that leave a type to the compiler. An added impl breaks them, even one that involves a private type, and
//! even in a backend that the program never calls.

use pilotman::{Error, ErrorKind, Fence, Locks, Name, Result};

fn step() -> Result<()> {
    Ok(())
}

/// Compiles only while nothing else converts into `Error`.
pub async fn error_of_an_async_block() -> Result<()> {
    async {
        step()?;
        Ok(())
    }
    .await?;
    Ok(())
}

pub fn error_of_a_closure() -> Result<()> {
    let steps = || {
        step()?;
        Ok(())
    };
    steps()?;
    Ok(())
}

pub async fn error_of_work_under_a_lock(locks: &Locks) -> Result<()> {
    let work = |_| async {
        step()?;
        Ok(())
    };
    locks.mutex("a").run(work).await??;
    Ok(())
}

/// Compiles only while each type can be compared with nothing but itself.
pub fn other_side_of_a_comparison(error: &Error, kind: ErrorKind, name: &Name, fence: &Fence) -> Result<bool> {
    Ok(error.kind() == kind.into() && *name == name.clone().into() && *fence == "text".parse()?)
}

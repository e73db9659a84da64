//! The stand-in, with the real driver.

mod dbms_lock;
mod driver;
mod faults;
mod official;
mod support;

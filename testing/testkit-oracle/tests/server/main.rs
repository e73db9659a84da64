//! Tests the Oracle stand-in through the real driver.

mod dbms_lock;
mod driver;
mod faults;
mod python_driver;
mod support;
mod tables;

//! Lets the programs share their dependencies with each other and with the tests, as `testing/features` explains.

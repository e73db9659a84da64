#![doc = include_str!("../s3.md")]

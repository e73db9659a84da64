#![doc = include_str!("../kubernetes.md")]

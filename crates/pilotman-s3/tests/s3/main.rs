//! Tests the backend on MinIO, and on servers that misbehave.
#![cfg(target_os = "linux")]

mod minio;
mod scripted;

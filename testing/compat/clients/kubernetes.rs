//! The public items of `pilotman-kubernetes` in 0.1.2. The tests of `pilotman` compile this file, so kube is built only
//! once.
#![allow(dead_code)]

use std::fmt::Debug;
use std::path::PathBuf;

use pilotman::address::UrlFormat;
use pilotman::backend::Backend;
use pilotman::kubernetes::{Kubernetes, URL_FORMAT, kube};
use pilotman::{Builder, Result};

const _: UrlFormat = URL_FORMAT;
const _: fn(kube::Client) -> Kubernetes = Kubernetes::client;
const _: fn(&str) -> Result<Kubernetes> = Kubernetes::from_url;
const _: fn(Builder, Kubernetes) -> Builder = Builder::use_kubernetes;

fn traits(this: Kubernetes) -> impl Clone + Debug + Default + Send + Sync + Unpin {
    this
}

fn backend(namespace: impl Into<String>, file: impl Into<PathBuf>, context: impl Into<String>) -> Result<impl Backend> {
    Kubernetes::new().namespace(namespace).kubeconfig(file).context(context).into_backend()
}

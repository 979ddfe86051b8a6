//! The commands that need the Kubernetes crates.

pub(crate) mod kubeconfig;
pub(crate) mod node;
pub(crate) mod rotate;

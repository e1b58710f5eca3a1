//! The CSI driver, called over its sockets as Kubernetes calls it. `make kubernetes-test` runs it under a real kubelet.

mod controller;
mod driver;
mod manifest;
mod node;

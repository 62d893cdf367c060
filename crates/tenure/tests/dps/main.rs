//! The data plane, between a control plane and receivers that are played here.

#[path = "../cluster/mod.rs"]
mod cluster;

mod cases;
mod connectors;
mod example;
mod partner;
mod plane;
mod reach;
mod restart;
mod stop;

//! The data plane, between a control plane and receivers that are played here.

mod cases;
mod connectors;
mod example;
mod reach;
mod restart;
mod stop;

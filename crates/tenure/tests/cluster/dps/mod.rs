//! Tests of Tenure as a data plane (Data Plane Signaling), with a mock control plane and mock receivers.

mod cases;
mod connectors;
mod example;
mod reach;
mod restart;
mod stop;

//! Tests of Tenure as a data plane (Data Plane Signaling), with a mock control plane and mock receivers.

mod auth;
mod bytes;
mod cases;
mod connectors;
mod example;
mod gateway;
mod legacy;
mod pacing;
mod reach;
mod restart;
mod serve;
mod stop;
mod tokens;

//! The command line of the `tenure` program, and its demo.

pub mod commands;
pub mod demo;
#[cfg(test)]
mod manual;

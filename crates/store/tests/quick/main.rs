//! The store's contract suite, against the memory engine and against engines with deliberate flaws.

mod flawed_engines;
mod memory;

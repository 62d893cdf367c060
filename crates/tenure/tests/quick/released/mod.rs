//! The stored data and the documents of every release stay readable, and the interfaces of 0.5.0 keep working.

mod data;
mod growth;
mod interfaces;

//! What people built on the first release, 0.1.0 (commit e3270f6), keeps working: its data directories, its HTTP
//! API and flow documents, its command line, and its nodes beside those of this release.

#[path = "../cluster/mod.rs"]
mod cluster;
#[path = "../dashboard/page.rs"]
mod page;

mod beside;
mod command_line;
mod data;
mod growth;
mod interfaces;

use cluster::released;

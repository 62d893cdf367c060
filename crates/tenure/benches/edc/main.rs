//! Compares Tenure with the data plane of EDC 0.15.1: first the time and the memory for a large file, and then what
//! happens to running transfers in a cluster.
//!
//! ```console
//! $ cargo xtask bench edc
//! ```
//!
//! Both data planes have their default settings, keep their state in PostgreSQL, and get the same requests. The
//! benchmark itself is the control plane, the source and the receiver. These environment variables apply:
//!
//! - `TENURE_TEST_PROGRAM`: the Tenure binary to measure. The default is the binary that cargo built.
//! - `TENURE_BENCH_MEGABYTES`: the size of the file. The default is 1,000.
//! - `TENURE_BENCH_ROUNDS`: how often each data plane pushes the file, after one round to warm up. The default is 5.
//! - `TENURE_BENCH_FLOWS`: the number of transfers that each disturbance affects. The default is 5.
//! - `TENURE_BENCH_KILLS`: how often the owner of those transfers is killed. The default is 3.
//! - `TENURE_BENCH_SECONDS`: how long those transfers run before and after the disturbance. The default is 10.

#[path = "../harness/mod.rs"]
mod harness;
#[path = "../../tests/support/edc/mod.rs"]
mod rig;
#[path = "../../tests/support/mod.rs"]
mod support;

mod faults;
mod file;
mod replicas;

use tenure_testbed::server::Postgres;

use crate::rig::{endpoints::Endpoints, sandbox};

fn main() {
    if harness::is_requested() {
        sandbox::main(async |dir| {
            let (postgres, endpoints) = (Postgres::start_with_defaults(), Endpoints::start().await);
            file::measure(dir, &postgres, &endpoints).await;
            faults::measure(dir, &postgres, &endpoints).await;
        });
    }
}

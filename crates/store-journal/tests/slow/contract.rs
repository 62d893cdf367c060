//! The journal keeps the store's contract in PostgreSQL.

/// PostgreSQL, each server with connections of its own.
mod postgres {
    use std::sync::Arc;

    use crate::{
        database::{connect, server},
        support::Pair,
    };

    async fn pair() -> Pair {
        let url = server().database();
        Pair::over(Arc::new(connect(&url).await), Arc::new(connect(&url).await)).await
    }

    tenure_store::contract! { #[tokio::test(flavor = "multi_thread", worker_threads = 2)] pair().await }
}

/// PostgreSQL behind a pooler, which hands every statement to another of its sessions.
mod pooler {
    use std::sync::{Arc, OnceLock};

    use tenure_testbed::pooler::PgBouncer;

    use crate::{
        database::{connect, server},
        support::Pair,
    };

    async fn pair() -> Pair {
        static POOLER: OnceLock<PgBouncer> = OnceLock::new();
        let url = POOLER.get_or_init(|| PgBouncer::start(server(), 3)).url(&server().database());
        Pair::over(Arc::new(connect(&url).await), Arc::new(connect(&url).await)).await
    }

    tenure_store::contract! { #[tokio::test(flavor = "multi_thread", worker_threads = 2)] pair().await }
}

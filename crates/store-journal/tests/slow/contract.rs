//! Runs the store's contract tests against a journal in PostgreSQL.

/// Tests with direct connections to PostgreSQL. Each server has its own connections.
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

/// Tests through a connection pooler, which may run each statement in a different PostgreSQL session.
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

//! Helpers that start PostgreSQL and connect the journal's driver to it.

use std::sync::{Arc, OnceLock};

use futures_util::FutureExt as _;
use tenure_store::TimeoutScale;
use tenure_store_journal::{
    driver::{Cause, TableOpenError},
    postgres::{Login, Postgres, TABLE},
};
use tokio_postgres::{Config, NoTls, config::TargetSessionAttrs};

/// Returns the PostgreSQL server that all tests in this process share.
pub(crate) fn server() -> &'static tenure_testbed::server::Postgres {
    static SERVER: OnceLock<tenure_testbed::server::Postgres> = OnceLock::new();
    SERVER.get_or_init(tenure_testbed::server::Postgres::start)
}

/// Returns a login function that connects to the first of `urls` that accepts writes.
fn login(urls: &[String]) -> Login {
    let configs: Vec<Config> = urls.iter().map(|url| url.parse().expect("a connection string")).collect();
    Arc::new(move || {
        let configs = configs.clone();
        async move {
            let mut why = Cause::new("no URL");
            for mut config in configs {
                config.target_session_attrs(TargetSessionAttrs::ReadWrite);
                match tokio::time::timeout(std::time::Duration::from_millis(800), config.connect(NoTls)).await {
                    Ok(Ok((client, connection))) => {
                        let bytes = tokio::spawn(async move { drop(connection.await) });
                        return Ok((client, bytes.abort_handle()));
                    }
                    Ok(Err(error)) => why = Cause::new(error.to_string()),
                    Err(_) => why = Cause::timeout("no response"),
                }
            }
            Err(why)
        }
        .boxed()
    })
}

/// Opens the journal table in the database at `url`. Logins can time out on a busy machine, so this retries, as a node
/// does.
pub(crate) async fn connect(url: &str) -> Postgres {
    connect_to_any(&[url.to_owned()]).await
}

/// Like [`connect`], but uses the first of `urls` that accepts writes.
pub(crate) async fn connect_to_any(urls: &[String]) -> Postgres {
    let mut opened = Err(TableOpenError::Unreachable("not attempted yet".to_owned()));
    for _ in 0..40 {
        opened = Postgres::open(login(urls), TABLE, TimeoutScale::default()).await;
        if !matches!(opened, Err(TableOpenError::Unreachable(_))) {
            break;
        }
    }
    opened.expect("a database")
}

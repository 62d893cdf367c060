//! The health check of a service that `tenure director advertise` advertises.

use reqwest::{Client, redirect::Policy};
use tenure_config::{HealthProbe, ServiceCheck};
use tenure_identity::{http, http::root_cause};
use tenure_system::error::StartError;
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};
use tracing::{info, warn};

/// Starts checking the service, and publishes whether it is healthy. It is unhealthy until a check has passed.
pub(crate) fn start(check: ServiceCheck) -> Result<watch::Receiver<bool>, StartError> {
    // Use a new connection for each check, because an old one can outlive the service's listening socket.
    let http = http::public().redirect(Policy::none()).pool_max_idle_per_host(0).build();
    let (sender, receiver) = watch::channel(false);
    tokio::spawn(run(check, http.map_err(|error| StartError(error.to_string()))?, sender));
    Ok(receiver)
}

async fn run(check: ServiceCheck, http: Client, is_healthy: watch::Sender<bool>) {
    let mut failures = 0_u32;
    loop {
        let timed_out = |_| Err(format!("no response within {:?}", check.timeout));
        let result = timeout(check.timeout, probe(&check, &http)).await.unwrap_or_else(timed_out);
        failures = if result.is_ok() { 0 } else { failures.saturating_add(1) };
        let was_healthy = *is_healthy.borrow();
        match result {
            Ok(()) if !was_healthy => {
                info!("the health check passes; advertising the service");
                is_healthy.send_replace(true);
            }
            Err(why) if was_healthy && failures >= check.failures => {
                warn!(
                    why,
                    failures, "the health check fails; clients are not redirected to the service until it passes"
                );
                is_healthy.send_replace(false);
            }
            Err(why) if was_healthy => warn!(why, failures, "a health check has failed; retrying"),
            Err(why) if failures == 1 => {
                warn!(why, "the health check fails; the service is not advertised until the check passes");
            }
            Ok(()) | Err(_) => (),
        }
        sleep(check.interval).await;
    }
}

async fn probe(check: &ServiceCheck, http: &Client) -> Result<(), String> {
    match &check.probe {
        HealthProbe::Connect(address) => tenure_system::tcp::connect(address)
            .await
            .map(drop)
            .map_err(|error| format!("cannot connect to {address}: {error}")),
        HealthProbe::Get(url) => {
            // The rest of the URL may contain credentials.
            let shown = format!("{}{}", url.origin().ascii_serialization(), url.path());
            match http.get(url.clone()).send().await {
                Ok(response) if response.status().is_success() => Ok(()),
                Ok(response) => Err(format!("{shown} responded with {}", response.status())),
                Err(error) => Err(format!("cannot request {shown}: {}", root_cause(&error))),
            }
        }
    }
}

//! The options of `tenure apply` that concern the rollout of a catalog.

use std::time::{Duration, Instant};

use indicatif::ProgressBar;
use tenure_api::views::{CatalogView, EffectApproval, EffectView, HeldView, RolloutState};
use tenure_control::catalog::Harm;

use super::{Applied, POLL_INTERVAL, READ_TIMEOUT, compat::STRICT_GUARD, output};
use crate::commands::{
    client::Client,
    failure::{Failure, note, warning},
    show,
};

/// How long the flows of a wave that had failed before the edit have to show that the edit has fixed them.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(90);
/// How long the coordinator has to continue a stopped rollout after `--accept`.
const APPROVAL_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the status may still show held changes after a rollout has ended. The coordinator reports it periodically,
/// and judges the failed wave again once its flows have restarted.
const STATUS_TIMEOUT: Duration = Duration::from_secs(10);

/// The options for the catalogs among the documents.
#[derive(clap::Args, Default)]
pub(in crate::commands) struct RolloutOptions {
    /// Wait until each catalog's edit has reached all flows, and fail if its rollout stops.
    #[arg(long, conflicts_with = "dry_run")]
    pub(in crate::commands) wait: bool,
    /// Approve this effect of a catalog's edit in advance, such as other_table, filtered or empty_column:NAME. The
    /// option also continues a rollout that this effect has stopped. Can be repeated.
    #[arg(long, value_name = "HARM", value_delimiter = ',')]
    accept: Vec<Harm>,
    /// Apply a catalog even if it is a version that was rolled back. Without this option, such a version is refused
    /// with exit code 4. The option also releases a list that is held since an upgrade.
    #[arg(long)]
    force: bool,
}

impl RolloutOptions {
    /// Returns the query parameters.
    pub(super) fn query(&self) -> Vec<(&'static str, String)> {
        let accepted = Vec::from_iter(self.accept.iter().map(Harm::argument));
        let accept = (!accepted.is_empty()).then(|| ("accept", accepted.join(",")));
        let mut query = vec![(STRICT_GUARD.0, STRICT_GUARD.1.to_owned())];
        query.extend(accept);
        query.extend(self.force.then(|| ("force", "true".to_owned())));
        query
    }

    /// Waits until the catalog's version has reached all flows, and updates its status.
    pub(in crate::commands) async fn wait_for(&self, client: &Client, applied: &mut Applied) -> Result<(), Failure> {
        let (name, spinner, began) = (applied.outcome.name.clone(), ProgressBar::new_spinner(), Instant::now());
        let is_edit = applied.outcome.outcome != "unchanged";
        let (mut may_recover, patience) = (true, if is_edit { RECOVERY_TIMEOUT } else { APPROVAL_TIMEOUT });
        let (mut readable_at, version) = (began, applied.status.as_ref().map(|line| line.version));
        let mut rolling_at = began;
        let waited = loop {
            let view: CatalogView = match client.get(&["v1", "catalogs", &name], &[]).await {
                Ok(view) => view,
                Err(Failure::Unavailable(_)) if readable_at.elapsed() < READ_TIMEOUT => {
                    tokio::time::sleep(POLL_INTERVAL).await;
                    continue;
                }
                Err(failure) => break Err(failure),
            };
            applied.status = Some(view.line.clone());
            if Some(view.line.version) != version {
                break Err(stopped(&name, "a rollback or another edit has replaced this version"));
            }
            let Some(rollout) = &view.line.rollout else {
                if view.line.held_changes == 0 || !is_edit {
                    break Ok(());
                }
                if rolling_at.elapsed() > STATUS_TIMEOUT {
                    break Err(stopped(&name, "an earlier wave has failed, and holds the changes"));
                }
                tokio::time::sleep(POLL_INTERVAL).await;
                continue;
            };
            rolling_at = Instant::now();
            may_recover &= rollout.state == RolloutState::Stopped && began.elapsed() < patience;
            match (rollout.state, &view.failed_wave, &view.line.error) {
                (RolloutState::Paused, ..) => break Err(stopped(&name, "the catalog is paused")),
                (RolloutState::Stopped, Some(wave), _) if !may_recover => break Err(harmed(&name, wave)),
                (.., Some(why)) if readable_at.elapsed() > READ_TIMEOUT => break Err(stopped(&name, why)),
                (.., Some(_)) => (),
                (.., None) => readable_at = Instant::now(),
            }
            spinner.set_message(format!("{name}: {}", output::rollout(rollout)));
            spinner.tick();
            tokio::time::sleep(POLL_INTERVAL).await;
        };
        spinner.finish_and_clear();
        waited
    }
}

fn stopped(name: &str, why: &str) -> Failure {
    Failure::failed(format!(
        "the rollout of {name} has stopped: {}\n  `tenure catalog show {name}` shows the flows, and how to continue",
        show::printable(why)
    ))
}

/// Describes the harms of a failed wave, and the ways to continue.
fn harmed(name: &str, wave: &HeldView) -> Failure {
    let causes = Vec::from_iter(wave.harms.iter().map(output::harm)).join("\n  ");
    let mut message = format!(
        "the rollout of {name} has stopped: {causes}\n  correct the catalog and apply it again, or run `tenure catalog \
         rollback {name}`; `tenure catalog show {name}` lists the flows"
    );
    message.extend(output::rewind_advice(wave).map(|advice| format!("\n  {advice}")));
    let mut acceptable =
        Vec::from_iter(wave.harms.iter().map(|it| it.code.as_str()).filter(|code| code.parse::<Harm>().is_ok()));
    acceptable.dedup();
    if !acceptable.is_empty() {
        message += &format!("\n  if you intend this, apply with --accept {}", acceptable.join(","));
    }
    Failure::Failed(message)
}

/// Warns of each effect of the edit that the user has not approved.
pub(super) fn warn_of_effects(name: &str, effects: &[EffectView]) {
    let unapproved = || effects.iter().filter(|it| it.approval != EffectApproval::Given);
    for EffectView { detail, example, .. } in unapproved() {
        warning(&format!("the edit of {name} {}; see {example}", show::printable(detail)));
    }
    let harms = show::printable(&Vec::from_iter(unapproved().map(|it| it.harm.as_str())).join(","));
    if !harms.is_empty() {
        note(&format!("the rollout stops if a wave shows this; if you intend it, apply with --accept {harms}"));
    }
}

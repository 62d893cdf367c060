//! Suspends, resumes, restarts and acknowledges the flows that are selected by ID or by label.

use std::cell::Cell;

use futures_util::{StreamExt, stream};
use serde::Serialize;
use serde_json::{Value, json};
use tenure_api::views::{FlowLine, HoldView, StateView};
use tenure_document::flow::reason::Code;
use tenure_node::backend::labels::LabelSelector;

use super::{holds, outcome_line, print_outcome, send_command, send_to_each};
use crate::commands::{
    client::Client,
    confirm::Confirm,
    failure::{Failure, Failures, error, note},
    format::Format,
    note::Note,
    show,
};

/// Maximum number of requests in flight. A request to stop a flow lasts until the flow has stopped.
pub(in crate::commands) const MAX_CONCURRENT_REQUESTS: usize = 16;

/// The flows to suspend, resume, restart or acknowledge.
#[derive(clap::Args)]
pub(in crate::commands) struct Selection {
    /// The IDs of the flows.
    #[arg(required_unless_present = "labels", conflicts_with = "labels", value_name = "ID")]
    ids: Vec<String>,
    /// Select the flows with this label, instead of giving IDs. If repeated, a flow must have all of the labels. Write
    /// a comma in a value as `\,`. The exit code is 3 if no flow has the labels, unless the command places or releases
    /// a hold.
    #[arg(long = "label", short = 'l', value_name = "K=V")]
    labels: Vec<String>,
    /// List the flows that --label selects, without changing anything.
    #[arg(long, conflicts_with = "ids")]
    dry_run: bool,
    #[command(flatten)]
    note: Note,
}

/// What to do with the selected flows.
#[derive(Clone, Copy)]
pub(super) enum Action<'a> {
    Suspend { force: bool, hold: bool },
    Resume,
    Restart { from_start: bool, confirm: &'a Confirm },
    Acknowledge,
}

/// A flow that the labels select.
#[derive(Serialize)]
struct Selected {
    id: String,
    state: StateView,
    /// The reason why the command leaves the flow unchanged, or `None` if the command applies to the flow.
    skipped: Option<&'static str>,
}

impl Action<'_> {
    fn verb(self) -> &'static str {
        match self {
            Action::Suspend { .. } => "suspend",
            Action::Resume => "resume",
            Action::Restart { .. } => "restart",
            Action::Acknowledge => "acknowledge",
        }
    }

    fn options(self) -> Option<Value> {
        match self {
            Action::Suspend { force, .. } => force.then(|| json!({ "force": true })),
            Action::Resume | Action::Acknowledge => None,
            Action::Restart { from_start, .. } => Some(json!({ "from_start": from_start })),
        }
    }

    /// Decides whether the action applies to a flow that was selected by label. A suspended flow is suspended again,
    /// because its earlier stop may not have been confirmed.
    fn select(self, flow: FlowLine, holds: &[HoldView]) -> Selected {
        let is_held = holds.iter().any(|hold| hold.covers(&flow.labels));
        let has_loss = flow.data_problems.iter().any(|problem| problem.code == Code::RecordsMissing.as_str());
        let skipped = match (self, flow.desired.as_str()) {
            (Action::Resume, "terminated") => Some("a terminated flow is resumed only by its ID"),
            (_, "terminated") => Some("the flow is terminated"),
            (Action::Resume, "run") => Some("the flow is not suspended"),
            (Action::Resume, _) if is_held => Some("a hold on other labels covers the flow; see `tenure flow holds`"),
            (Action::Restart { .. }, "suspended") => Some("the flow is suspended"),
            (Action::Acknowledge, _) if !has_loss => Some("the flow has no warning about missing records"),
            _ => None,
        };
        Selected { id: flow.id, state: flow.state, skipped }
    }

    /// Warns and asks for confirmation if the action can store records twice.
    fn confirm(self, flows: &str) -> Result<(), Failure> {
        let Action::Restart { from_start: true, confirm } = self else { return Ok(()) };
        note(
            "--from-start discards the stored position, but deletes no rows. Records that the upstream sends again \
             can be stored twice, as duplicates",
        );
        confirm.ask(&format!("Restart {flows} from the start?"))
    }
}

impl Selection {
    pub(super) async fn run(&self, client: &Client, action: Action<'_>) -> Result<(), Failure> {
        let client = &self.note.attach(client);
        if self.labels.is_empty() {
            action.confirm(&self.ids.join(", "))?;
            return send_to_each(client, action.verb(), &self.ids, action.options()).await;
        }
        let labels = self.labels.join(",");
        let selector = labels.parse::<LabelSelector>().map_err(|error| Failure::Usage(error.0))?;
        // The hold changes first, so that the list has every flow that was created before that change.
        let (concerns_hold, other_holds) = self.change_hold(client, action, &selector).await?;
        let (_, flows) = client.flows(&[("label", labels.clone())]).await?;
        let selected: Vec<Selected> = flows.into_iter().map(|flow| action.select(flow, &other_holds)).collect();
        if selected.is_empty() && concerns_hold && !self.dry_run {
            note(&format!("no flow has {labels} at present"));
            return Ok(());
        }
        if selected.is_empty() && !concerns_hold {
            return Err(Failure::NotFound(format!(
                "no flow matches {labels}; `tenure flow ls --wide` shows the labels of all flows"
            )));
        }
        let ids: Vec<&str> = selected.iter().filter(|flow| flow.skipped.is_none()).map(|it| it.id.as_str()).collect();
        despite_closed_output(self.print_plan(client.format, action.verb(), &selected))?;
        if self.dry_run || ids.is_empty() {
            return Ok(());
        }
        action.confirm(&show::count(ids.len(), "flow"))?;
        send_concurrently(client, action, &ids).await
    }

    /// Places or releases the hold on the labels. Returns whether the command concerns a hold. For a resume, also returns
    /// the holds that remain.
    async fn change_hold(
        &self,
        client: &Client,
        action: Action<'_>,
        selector: &LabelSelector,
    ) -> Result<(bool, Vec<HoldView>), Failure> {
        let labels = self.labels.join(",");
        match action {
            Action::Suspend { hold: true, .. } => {
                match self.dry_run {
                    true => note(&format!("new flows with {labels} would be suspended too")),
                    false => despite_closed_output(holds::place(client, &labels).await)?,
                }
                Ok((true, Vec::new()))
            }
            Action::Resume => {
                let (mut holds, own) = (holds::fetch(client).await?, selector.to_map());
                let is_held = holds.extract_if(.., |hold| Some(&hold.labels) == own.as_ref()).count() > 0;
                match (is_held, self.dry_run) {
                    (true, true) => note(&format!("the hold on {labels} would be released")),
                    (true, false) => despite_closed_output(holds::release(client, &labels).await)?,
                    (false, _) => (),
                }
                Ok((is_held, holds))
            }
            Action::Suspend { hold: false, .. } | Action::Restart { .. } | Action::Acknowledge => {
                Ok((false, Vec::new()))
            }
        }
    }

    fn print_plan(&self, format: Format, verb: &str, selected: &[Selected]) -> Result<(), Failure> {
        let mut skipped = selected.iter().filter(|flow| flow.skipped.is_some());
        match format {
            Format::Table => (),
            _ if self.dry_run => return show::list(format, &json!({ "dry_run": true, "flows": selected }), selected),
            Format::Json | Format::Ndjson => return skipped.try_for_each(|flow| show::json(Format::Ndjson, flow)),
        }
        let mut table = show::table(&["ID", "STATE", "ACTION"]);
        for flow in selected {
            let action = flow.skipped.map_or_else(|| verb.to_owned(), |why| format!("skip: {why}"));
            table.add_row(vec![(&flow.id).into(), show::state(flow.state), action.into()]);
        }
        show::print(&table)?;
        let (matched, chosen) = (show::count(selected.len(), "flow"), selected.len() - skipped.count());
        let dry_run = if self.dry_run { " (dry run; nothing was changed)" } else { "" };
        show::line(format!("\n{matched} with {}: {chosen} to {verb}{dry_run}", self.labels.join(",")))
    }
}

/// Ignores a closed standard output, which would otherwise end the command successfully with flows left unchanged.
fn despite_closed_output(printed: Result<(), Failure>) -> Result<(), Failure> {
    if matches!(printed, Err(Failure::BrokenPipe)) { Ok(()) } else { printed }
}

/// Sends the command to all flows, and prints each result as it arrives. A failure does not stop the remaining flows,
/// unless the cluster is unavailable.
async fn send_concurrently(client: &Client, action: Action<'_>, ids: &[&str]) -> Result<(), Failure> {
    let (verb, options, is_available) = (action.verb(), &action.options(), Cell::new(true));
    let mut results = stream::iter(ids.iter().take_while(|_| is_available.get()))
        .map(|id| async move { (id, send_command(client, verb, id, options.as_ref()).await) })
        .buffer_unordered(MAX_CONCURRENT_REQUESTS);
    let (mut failures, mut finished, mut failed, total) = (Failures::new(client.format), 0, 0, ids.len());
    while let Some((id, result)) = results.next().await {
        finished += 1;
        let printed = match result {
            Ok(reached) if client.format == Format::Table => {
                show::line(format!("[{finished}/{total}] {}", outcome_line(verb, &reached)))
            }
            Ok(reached) => print_outcome(client.format, verb, &reached),
            Err(failure) => {
                failed += 1;
                is_available.set(is_available.get() && !matches!(failure, Failure::Unavailable(_)));
                failures.note(id, failure)
            }
        };
        despite_closed_output(printed)?;
    }
    if failed > 0 && client.format == Format::Table {
        let unsent =
            if finished < total { format!(", and {} were not attempted", total - finished) } else { String::new() };
        error(&format!("cannot {verb} {failed} of {}{unsent}", show::count(total, "flow")));
    }
    failures.end()
}

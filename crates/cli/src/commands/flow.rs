//! `tenure flow`: lists, inspects and controls flows.

mod backfill;
mod continuity;
mod control;
mod history;
pub(super) mod holds;
mod moving;
mod rejected;
mod replay;
mod seek;

use std::time::Duration;

use clap::Subcommand;
use comfy_table::Cell;
use serde::Serialize;
use serde_json::{Value, json};
use tenure_api::views::{
    FlowLine, FlowView, HistoryEntryView, PastView, RatesView, ReachedView, ReasonView, StateView,
};
use tenure_document::flow::reason::Code;

pub(super) use self::control::MAX_CONCURRENT_REQUESTS;
use self::control::{Action, Selection};
use super::{
    backlog,
    client::Client,
    confirm::Confirm,
    failure::{Failure, Failures},
    format::Format,
    note::Note,
    problems::{problems, tally},
    show,
};

pub(super) const EXAMPLES: &str = "\
Examples:
  tenure flow ls --state waiting,unknown           list flows that are waiting or in an unknown state
  tenure flow ls --label customer=acme --node n2   list one customer's flows on one node
  tenure flow ls --reason source_unreachable       list flows whose upstream cannot be reached
  tenure flow why acme.trades                      explain where a flow runs, or why it is not running
  tenure flow tail acme.trades --records 10        print the next ten records of a flow
  tenure flow history acme.trades --since 12h      list a flow's gaps in the last 12 hours
  tenure flow history --since 12h                  show which flows lost records in the last 12 hours
  tenure flow history -l customer=acme             show the availability of one customer's flows
  tenure flow rejected -l customer=acme            list one customer's flows that have rejected records
  tenure flow rejected acme.trades                 list the newest rejected records and their errors
  tenure flow rejected acme.trades --replay        store the rejected records, after fixing their cause
  tenure flow seek acme.trades 100                 read the feed again from position 100
  tenure flow backfill btc --from 1 --to 900       fetch these positions from the feed's history
  tenure flow acknowledge acme.trades              accept the missing records, and end their warning
  tenure flow suspend acme.trades acme.quotes      suspend two flows and wait until they stop writing
  tenure flow suspend -l customer=acme --dry-run   preview suspending all flows of one customer
  tenure flow suspend -l customer=acme --hold      also suspend the flows that the customer gets later
  tenure flow restart acme.trades --from-start     discard the position and read from the beginning
  tenure flow move acme.trades --to n3             hand a flow over to the node n3";

/// The subcommands of `tenure flow`.
#[derive(Subcommand)]
pub(super) enum Flow {
    /// List flows.
    Ls {
        /// Show only flows in one of these states, separated by commas: pending, starting, running, waiting, unknown,
        /// suspending, suspended, terminating, terminated.
        #[arg(long, value_name = "STATE,..")]
        state: Option<String>,
        /// Show only flows with a reason or a problem that has one of these codes, separated by commas.
        /// `tenure explain --reasons` lists the codes.
        #[arg(long, value_name = "CODE,..")]
        reason: Option<String>,
        /// Show only flows that are assigned to this node.
        #[arg(long)]
        node: Option<String>,
        /// Show only flows with this label. Can be repeated. Write a comma in a value as `\,`.
        #[arg(long = "label", short = 'l', value_name = "K=V")]
        labels: Vec<String>,
        /// Also show each flow's fencing token and labels.
        #[arg(long)]
        wide: bool,
    },
    /// Show a flow's status, throughput and document.
    Show {
        /// The ID of the flow.
        id: String,
    },
    /// Explain a flow's state: where it runs and why, since when, and what keeps it from running.
    Why {
        /// The ID of the flow.
        id: String,
    },
    /// Print a flow's records as they arrive, including rejected records and their errors.
    Tail(super::tail::Tail),
    /// Show a flow's gaps, or the availability and the missing records of all flows.
    History(history::History),
    /// List or replay rejected records, or list the flows that have such records.
    Rejected(rejected::Rejections),
    /// Rewind a flow, or skip ahead, by changing its position.
    ///
    /// No rows are deleted, so a rewind can store records twice. A suspended flow starts from the new position when it
    /// is resumed. On a terminal, the command asks for confirmation.
    Seek(seek::Seek),
    /// Fill a range from the feed's history, which the flow's `backfill` names.
    ///
    /// The range may precede the flow's first start. The flow keeps reading its feed, and continues the backfill if the
    /// command is interrupted. The exit code is 1 if the history does not cover the range.
    Backfill(backfill::Backfill),
    /// Accept the records that flows have lost so far, which ends the warning `records_missing`.
    ///
    /// `tenure flow history` still shows the records as missing, and a later loss raises the warning again. The metrics
    /// of missing records no longer count them.
    Acknowledge(Selection),
    /// Suspend flows until they are resumed. Once the command succeeds, no more rows are written.
    Suspend {
        #[command(flatten)]
        selection: Selection,
        #[command(flatten)]
        force: Force,
        /// Also suspend every flow that gets the labels later, until you resume the same labels.
        #[arg(long, requires = "labels", conflicts_with = "ids")]
        hold: bool,
    },
    /// Resume suspended flows from their stored positions. With --label, also release the hold on those labels.
    Resume(Selection),
    /// List the labels whose new flows are suspended, because of `tenure flow suspend --hold`.
    Holds,
    /// Terminate flows, but keep them listed. Once the command succeeds, no more rows are written.
    Terminate {
        #[command(flatten)]
        stop: Stop,
        #[command(flatten)]
        note: Note,
    },
    /// Restart flows on the same node. This cancels a replay of rejected records, and a requested backfill.
    Restart {
        #[command(flatten)]
        selection: Selection,
        /// Discard the stored position and read the feed from the beginning. Rows that are already in the sink are not
        /// deleted, so they may be stored twice. On a terminal, the command asks for confirmation.
        #[arg(long)]
        from_start: bool,
        #[command(flatten)]
        confirm: Confirm,
    },
    /// Move flows to another node, with a graceful handover.
    ///
    /// For a flow with `continuity`, the command waits until the target node has caught up with the feed and taken
    /// over. If that node cannot connect, the flow stays where it is and the command fails.
    Move {
        #[command(flatten)]
        ids: Ids,
        /// The name of the target node.
        #[arg(long, value_name = "NODE")]
        to: String,
    },
    /// Terminate flows and remove them from the cluster. Their data stays in the sink.
    Rm(Stop),
}

/// The flows that a command applies to.
#[derive(clap::Args)]
pub(super) struct Ids {
    /// The IDs of the flows.
    #[arg(required = true, value_name = "ID")]
    ids: Vec<String>,
}

/// The arguments of the commands that stop flows.
#[derive(clap::Args)]
pub(super) struct Stop {
    #[command(flatten)]
    ids: Ids,
    #[command(flatten)]
    force: Force,
}

/// The option to stop flows without their sinks' confirmation.
#[derive(clap::Args)]
pub(super) struct Force {
    /// Stop the flow even if its sink does not confirm the stop. In that case the fence might not be raised, and a node
    /// that is cut off from the cluster could still write buffered records later. For terminate and rm, also discard the
    /// flow's backlog: the records that it has read but could not store yet.
    #[arg(long)]
    force: bool,
}

impl Stop {
    async fn each(&self, client: &Client, verb: &str) -> Result<(), Failure> {
        let options = self.force.force.then(|| json!({ "force": true }));
        send_to_each(client, verb, &self.ids.ids, options).await
    }
}

impl Flow {
    pub(super) async fn run(&self, client: &Client) -> Result<(), Failure> {
        match self {
            Flow::Ls { state, reason, node, labels, wide } => {
                let mut filter = Vec::new();
                filter.extend(state.clone().map(|state| ("state", state)));
                filter.extend(reason.clone().map(|reason| ("reason", reason)));
                filter.extend(node.clone().map(|node| ("node", node)));
                if !labels.is_empty() {
                    filter.push(("label", labels.join(",")));
                }
                ls(client, &filter, *wide).await
            }
            Flow::Show { id } => show_one(client, id).await,
            Flow::Tail(tail) => tail.run(client).await,
            Flow::History(history) => history.run(client).await,
            Flow::Rejected(rejected) => rejected.run(client).await,
            Flow::Seek(seek) => seek.run(client).await,
            Flow::Backfill(backfill) => backfill.run(client).await,
            Flow::Acknowledge(selection) => selection.run(client, Action::Acknowledge).await,
            Flow::Why { id } => why(client, id).await,
            Flow::Suspend { selection, force, hold } => {
                selection.run(client, Action::Suspend { force: force.force, hold: *hold }).await
            }
            Flow::Resume(selection) => selection.run(client, Action::Resume).await,
            Flow::Holds => holds::list(client).await,
            Flow::Terminate { stop, note } => stop.each(&note.attach(client), "terminate").await,
            Flow::Restart { selection, from_start, confirm } => {
                selection.run(client, Action::Restart { from_start: *from_start, confirm }).await
            }
            Flow::Move { ids, to } => moving::run(client, &ids.ids, to).await,
            Flow::Rm(stop) => stop.each(client, "rm").await,
        }
    }
}

/// Runs the command for each flow in turn and prints each result. A failure does not stop the remaining flows.
async fn send_to_each(client: &Client, verb: &str, ids: &[String], options: Option<Value>) -> Result<(), Failure> {
    let mut failures = Failures::new(client.format);
    for id in ids {
        match send_command(client, verb, id, options.as_ref()).await {
            Ok(reached) => print_outcome(client.format, verb, &reached)?,
            Err(failure) => failures.note(id, failure)?,
        }
    }
    failures.end()
}

async fn send_command(client: &Client, verb: &str, id: &str, options: Option<&Value>) -> Result<ReachedView, Failure> {
    match verb {
        "rm" => {
            let force = options.map(|_| ("force", "true".to_owned()));
            client.delete(&["v1", "flows", id], force.as_slice()).await
        }
        _ => client.post(&["v1", "flows", id, verb], options).await,
    }
}

fn print_outcome(format: Format, verb: &str, reached: &ReachedView) -> Result<(), Failure> {
    match format {
        Format::Table => show::line(outcome_line(verb, reached)),
        Format::Json | Format::Ndjson => show::json(Format::Ndjson, reached),
    }
}

fn outcome_line(verb: &str, reached: &ReachedView) -> String {
    let ReachedView { id, state, .. } = reached;
    if let Some(backlog) = &reached.discarded_backlog {
        let (records, bytes) = (show::count(backlog.records as usize, "record"), show::bytes(backlog.bytes as f64));
        return format!("{id} {state}; discarded its remaining backlog ({records}, {bytes} at the last report)");
    }
    match verb {
        "acknowledge" => match reached.acknowledged_gaps {
            Some(gaps @ 1..) => format!("{id}: acknowledged the missing records of {}", show::count(gaps, "gap")),
            _ => format!("{id} has no loss to acknowledge"),
        },
        "restart" => format!("{id} is restarting ({state})"),
        "move" if reached.overlaps => format!("move of {id} requested ({state}); waiting for the target to connect"),
        "move" => format!("move of {id} requested ({state}); run `tenure flow why {id}` to see where it is"),
        _ => format!("{id} {state}"),
    }
}

#[derive(Serialize)]
struct Listed<'a> {
    revision: u64,
    flows: &'a [FlowLine],
}

async fn ls(client: &Client, filter: &[(&str, String)], wide: bool) -> Result<(), Failure> {
    let (revision, mut flows) = client.flows(filter).await?;
    // Hide terminated transfers unless a filter is given. The cluster keeps thousands of them so that control planes
    // can still query them.
    flows.retain(|flow| !filter.is_empty() || flow.transfer.is_none() || flow.state != StateView::Terminated);
    if client.format != Format::Table {
        return show::list(client.format, &Listed { revision, flows: &flows }, &flows);
    }
    if flows.is_empty() {
        let none =
            if filter.is_empty() { "no flows; create some with `tenure apply -f FILE`" } else { "no flows match" };
        return show::line(none);
    }
    let header: &[&str] =
        if wide { &["ID", "STATE", "NODE", "TOKEN", "LABELS", "REASON"] } else { &["ID", "STATE", "NODE", "REASON"] };
    let mut table = show::table(header);
    for flow in &flows {
        let mut row = vec![Cell::new(&flow.id), show::state(flow.state), Cell::new(show::or_dash(flow.node.as_ref()))];
        if wide {
            row.push(Cell::new(show::or_dash(flow.token.as_ref())));
            row.push(Cell::new(show::labels(&flow.labels)));
        }
        let flag = show::flag(&flow.condition).map(|flag| format!("[{flag}] ")).unwrap_or_default();
        let reason = flow.reason.as_ref().map(|r| format!("{flag}{}: {}", r.code, r.detail));
        let waiting = flow.backlog.as_ref().filter(|backlog| backlog.records > 0);
        let waiting = waiting.map(|backlog| format!("({} waiting)", show::count(backlog.records as usize, "record")));
        let others = Vec::from_iter(other_data_problems(flow).map(|problem| problem.code.as_str()));
        let others = (!others.is_empty()).then(|| format!("(also {})", others.join(", ")));
        let standby = flow.standby.as_ref().map(continuity::remark);
        row.push(Cell::new(Vec::from_iter([reason, others, waiting, standby].into_iter().flatten()).join(" ")));
        table.add_row(row);
    }
    show::print(&table)?;
    if flows.len() > 1 {
        show::line(format!("\n{}: {}", show::count(flows.len(), "flow"), tally(&flows)))?;
    }
    for problem in problems(&flows).iter().filter(|_| flows.len() > 1) {
        show::line([problem.headline(), problem.affected(), problem.remedy()].join("\n"))?;
    }
    Ok(())
}

async fn show_one(client: &Client, id: &str) -> Result<(), Failure> {
    let flow: FlowView = client.get(&["v1", "flows", id], &[]).await?;
    if client.format != Format::Table {
        return show::json(client.format, &flow);
    }
    let mut facts = vec![
        ("id", flow.line.id.clone()),
        ("desired", flow.line.desired.clone()),
        ("state", show::with_flag(flow.line.state, &flow.line.condition)),
        ("reason", flow.line.reason.as_ref().map_or("-".into(), |r| format!("{}: {}", r.code, r.detail))),
        ("node", show::or_dash(flow.line.node.as_ref())),
        ("token", show::or_dash(flow.line.token.as_ref())),
        ("placement", flow.why.as_ref().map_or("-".into(), |w| w.detail.clone())),
        ("generation", flow.line.generation.to_string()),
        ("labels", show::labels(&flow.line.labels)),
    ];
    facts.extend(other_problems(&flow).map(|it| ("also", format!("{}: {}", kind(&flow, it), it.detail))));
    facts.extend(continuity::facts(&flow));
    if let Some(rates) = &flow.rates {
        facts.push(("rates", rates_line(rates)));
        facts.push(("totals", totals_line(rates)));
    }
    let last_record = flow.line.last_record_age_ms.or_else(|| flow.rates.as_ref()?.last_record_age_ms);
    if last_record.is_some() || flow.rates.is_some() {
        facts.push(("last data", last_record.map_or("none yet".into(), |ms| format!("{} ago", ms_span(ms)))));
    }
    facts.extend(flow.position.as_ref().map(|position| ("position", position_line(position))));
    facts.extend(flow.lag.map(|lag| ("lag", show::count(lag as usize, "message"))));
    facts.extend(backlog::facts(flow.line.backlog.as_ref()));
    facts.extend(flow.line.down_for_ms.map(|ms| ("down for", ms_span(ms))));
    if let Some(error) = &flow.last_error {
        facts.push(("last error", format!("{}: {}", error.code, error.detail)));
    }
    facts.extend(flow.line.catalog.clone().map(|catalog| ("catalog", catalog)));
    facts.extend(flow.missing_row.iter().map(|row| ("row missing", format!("the flow {}", row.detail))));
    facts.extend(flow.actions.iter().enumerate().map(|(n, it)| (if n == 0 { "history" } else { "" }, action_line(it))));
    facts.push(("document", serde_json::to_string_pretty(&flow.spec).unwrap_or_default()));
    show::facts(&facts)
}

fn action_line(HistoryEntryView { detail, stamp, .. }: &HistoryEntryView) -> String {
    let by = stamp.by.as_ref().map(|token| format!(" by {token}")).unwrap_or_default();
    let note = stamp.note.as_ref().map(|note| format!(": {note}")).unwrap_or_default();
    format!("{} UTC, {detail}{by}{note}", show::or_dash(stamp.at.as_deref().map(show::time)))
}

/// Returns the flow's data problems, except for the one that is already shown as its reason.
fn other_data_problems(line: &FlowLine) -> impl Iterator<Item = &ReasonView> {
    line.data_problems.iter().filter(move |problem| line.reason.as_ref() != Some(*problem))
}

/// Returns the flow's problems, except for its reason.
fn other_problems(flow: &FlowView) -> impl Iterator<Item = &ReasonView> {
    flow.problems.iter().map(|it| &it.reason).filter(|problem| flow.line.reason.as_ref() != Some(*problem))
}

fn kind<'a>(flow: &'a FlowView, reason: &'a ReasonView) -> &'a str {
    flow.problems.iter().find(|it| it.reason == *reason).map_or(&reason.code, |it| &it.kind)
}

fn position_line(position: &str) -> String {
    const MAX_POSITION_CHARS: usize = 400;
    let shown = show::shortened(position, MAX_POSITION_CHARS);
    let hint = if shown == position { "" } else { " (`--output json` shows all of it)" };
    format!("{}{hint}", show::printable(&shown))
}

fn rates_line(rates: &RatesView) -> String {
    format!("{:.1} records/s, {}/s", rates.records_per_second, show::bytes(rates.bytes_per_second))
}

fn totals_line(rates: &RatesView) -> String {
    let rejected = if rates.rejected > 0 { format!(", {} rejected", rates.rejected) } else { String::new() };
    let repeated = if rates.repeated > 0 { format!(", {} repeated", rates.repeated) } else { String::new() };
    let filtered = if rates.unwanted > 0 { format!(", {} filtered", rates.unwanted) } else { String::new() };
    format!(
        "{} committed{rejected}{repeated}{filtered}, {} received by the current holder",
        rates.settled,
        show::bytes(rates.bytes as f64)
    )
}

fn ms_span(ms: u64) -> String {
    show::span(Duration::from_millis(ms))
}

async fn why(client: &Client, id: &str) -> Result<(), Failure> {
    let flow: FlowView = client.get(&["v1", "flows", id], &[]).await?;
    match client.format {
        Format::Table => show::line(explanation(&flow)),
        Format::Json | Format::Ndjson => {
            let FlowView { line, holder, why, past, last_error, state_for_ms, missing_row, continuity, .. } = &flow;
            show::json(
                client.format,
                &json!({ "id": line.id, "desired": line.desired, "state": line.state, "reason": line.reason, "holder": holder,
                         "token": line.token, "why": why, "past": past, "last_error": last_error, "state_for_ms": state_for_ms,
                         "missing_row": missing_row, "backlog": line.backlog, "data_problems": line.data_problems,
                         "standby": line.standby, "continuity": continuity, "actions": flow.actions,
                         "wave_failure": flow.wave_failure, "problems": flow.problems }),
            )
        }
    }
}

/// Returns the text that `tenure flow why` prints.
fn explanation(flow: &FlowView) -> String {
    let line = &flow.line;
    let mut lines = vec![show::with_flag(headline(flow), &line.condition)];
    let others = other_problems(flow).map(|problem| ("also", problem));
    for (label, reason) in line.reason.iter().map(|reason| ("reason", reason)).chain(others) {
        lines.push(format!("  {label:<11} {} ({})", reason.detail, kind(flow, reason)));
        let remedy = reason.remedy.as_deref().or_else(|| Some(Code::named(&reason.code)?.about().remedy));
        lines.extend(remedy.map(|remedy| format!("  remedy      {remedy}")));
    }
    lines.extend(backlog::facts(line.backlog.as_ref()).iter().map(|(name, text)| format!("  {name:<11} {text}")));
    if let Some(error) = flow.last_error.as_ref().filter(|e| line.reason.as_ref() != Some(*e)) {
        lines.push(format!("  last error  {} ({})", error.detail, error.code));
    }
    let stop = flow.actions.iter().find(|it| matches!(it.action.as_str(), "suspended" | "held" | "terminated"));
    lines.extend(stop.filter(|_| line.desired != "run").map(|it| format!("  request     {}", action_line(it))));
    if let (Some(why), Some(catalog)) = (&flow.wave_failure, &line.catalog) {
        lines.push(format!(
            "  catalog     the flow is in a failed wave, in which {why}; see `tenure catalog show {catalog}`"
        ));
    }
    if let (Some(row), Some(catalog)) = (&flow.missing_row, &line.catalog) {
        lines.push(format!("  catalog     the row is missing from {catalog}; the flow {}", row.detail));
        if row.due_in_ms.is_some() {
            lines.push(format!("              to remove it now, run `tenure catalog prune {catalog} {}`", line.id));
        }
    }
    if let (Some(holder), Some(why)) = (&flow.holder, &flow.why) {
        let token = line.token.as_deref().unwrap_or("-");
        lines.push(format!("  placement   {}; session s{}, fencing token {token}", why.detail, holder.session));
        lines.extend(holder.leaving_to.as_ref().map(|to| format!("  moving to   {to}")));
    }
    lines.extend(continuity::facts(flow).iter().map(|(name, text)| format!("  {name:<11} {text}")));
    let mut earlier: Vec<&PastView> = flow.past.iter().rev().skip(usize::from(flow.holder.is_some())).collect();
    earlier.truncate(8);
    for (n, past) in earlier.iter().enumerate() {
        let label = if n == 0 { "previously" } else { "" };
        lines.push(format!("  {label:<11} {} (epoch {}): {}", past.node, past.epoch, past.why.detail));
    }
    lines.join("\n")
}

fn headline(flow: &FlowView) -> String {
    let FlowLine { id, state, node, desired, .. } = &flow.line;
    let since = flow.state_for_ms.map(|ms| format!(" (for at least {})", ms_span(ms))).unwrap_or_default();
    let is_forced = flow.line.reason.as_ref().is_some_and(|reason| reason.code == "forced");
    match (state, node) {
        (StateView::Suspended | StateView::Terminated, _) if is_forced => {
            format!("{id} is {state}, but its former node may still be able to write to the sink")
        }
        (StateView::Running, Some(node)) => format!("{id} is running on {node}{since}"),
        (StateView::Suspended, _) => {
            format!("{id} is suspended and writes nothing to its sink; run `tenure flow resume {id}` to resume it")
        }
        (StateView::Terminated, _) => format!("{id} is terminated and writes nothing to its sink"),
        (state, Some(node)) => {
            format!("{id} should be {}, but is {state} on {node}{since}", desired_state_name(desired))
        }
        (state, None) => format!("{id} should be {}, but is {state} and has no node", desired_state_name(desired)),
    }
}

fn desired_state_name(desired: &str) -> &str {
    if desired == "run" { "running" } else { desired }
}

#[cfg(test)]
mod tests {
    use std::{future::IntoFuture, sync::Arc};

    use axum::{http::StatusCode, response::IntoResponse};
    use parking_lot::Mutex;
    use tenure_api::problem::Problem;

    use super::{super::ClientOptions, *};

    pub(super) fn view(value: Value) -> FlowView {
        let mut flow = json!({
            "id": "a", "desired": "run", "state": "running", "reason": null, "node": "n2", "token": "1.2.0", "generation": 5,
            "labels": {}, "spec": {}, "holder": { "node": "n2", "api": "h:1", "session": 9, "phase": "held", "purpose": "run",
            "leaving_to": null, "live": true }, "why": { "code": "holder_gone", "node": "n1", "detail": "holder n1 gone" },
            "past": [{ "epoch": 1, "node": "n1", "why": { "code": "new", "node": null, "detail": "new" } },
                     { "epoch": 2, "node": "n2", "why": { "code": "holder_gone", "node": "n1", "detail": "holder n1 gone" } }],
            "rates": null, "last_error": null, "session": 9, "state_for_ms": 192_000, "condition": "running", "problems": [] });
        for (key, value) in value.as_object().unwrap() {
            flow[key] = value.clone();
        }
        serde_json::from_value(flow).unwrap()
    }

    #[test]
    fn the_why_command_shows_where_a_running_flow_is_placed() {
        assert_eq!(
            explanation(&view(json!({}))),
            "a is running on n2 (for at least 3m 12s)\n  placement   holder n1 gone; session s9, fencing \
             token 1.2.0\n  previously  n1 (epoch 1): new"
        );
    }

    #[test]
    fn the_why_command_shows_the_reason_and_remedy_for_a_flow_that_is_not_running() {
        let waiting = view(json!({ "state": "pending", "node": null, "holder": null, "past": [], "state_for_ms": null,
            "condition": "needs_you",
            "reason": { "code": "no_node", "detail": "no node has zone=eu", "needs_person": true } }));
        let text = explanation(&waiting);
        assert!(
            text.starts_with(
                "a should be running, but is pending and has no node [needs attention]\n  reason      no node has zone=eu \
                 (no_node)\n  remedy "
            ),
            "{text}"
        );
    }

    #[test]
    fn the_why_command_shows_the_state_of_the_standby() {
        let flow = view(json!({
            "past": [], "why": null, "standby": { "node": "n3", "ready": false },
            "reason": { "code": "quiet", "detail": "no record", "needs_person": false },
            "problems": [{ "kind": "no_standby", "code": "no_standby", "detail": "n3 fails", "needs_person": false }],
            "continuity": { "waits_for_overlap": false, "delivery": "mirrored" },
        }));
        let text = explanation(&flow);
        assert_eq!(
            Vec::from_iter(text.lines().skip(1).filter(|line| !line.starts_with("  remedy"))),
            [
                "  reason      no record (quiet)",
                "  also        n3 fails (no_standby)",
                "  standby     n3, not ready",
                "  upstream    sends every record to both connections",
            ]
        );
    }

    #[test]
    fn the_why_command_shows_a_pending_or_cancelled_move() {
        let mut flow = view(json!({ "continuity": { "waits_for_overlap": true, "cancelled_move": "n1 failed" } }));
        assert!(explanation(&flow).contains("\n  move        n1 failed; the flow is not rebalanced for 15 minutes\n"));
        flow.holder.as_mut().unwrap().leaving_to = Some("n3".to_owned());
        assert!(explanation(&flow).contains("\n  move        the flow keeps running until n3 receives every record"));
    }

    #[tokio::test]
    async fn a_command_continues_with_the_remaining_flows_after_it_fails_for_one_flow() {
        let requested = Arc::new(Mutex::new(Vec::new()));
        let seen = requested.clone();
        let handler = move |uri: axum::http::Uri| {
            let id = uri.path().trim_start_matches("/v1/flows/").to_owned();
            seen.lock().push(id.clone());
            async move {
                match id.as_str() {
                    "a" => Problem::new(StatusCode::CONFLICT, "not_now", "busy").into_response(),
                    "b" => Problem::new(StatusCode::NOT_FOUND, "flow_not_found", "gone").into_response(),
                    _ => axum::Json(json!({ "id": id, "state": "forgotten", "revision": 3 })).into_response(),
                }
            }
        };
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let server = listener.local_addr().unwrap().to_string();
        tokio::spawn(axum::serve(listener, axum::Router::new().fallback(handler)).into_future());

        let client = Client::new(&ClientOptions { server: Some(server), output: Format::Table }).unwrap();
        let ended = send_to_each(&client, "rm", &["a", "b", "c"].map(str::to_owned), None).await;
        assert!(matches!(ended, Err(Failure::Reported(4))), "{ended:?}");
        assert_eq!(*requested.lock(), ["a", "b", "c"]);
    }
}

//! Human-readable output of the `tenure catalog` commands.

use std::time::Duration;

use tenure_api::views::{
    BadRowView, CatalogLine, CatalogView, HarmView, HeldView, PreviewView, RolloutState, RolloutView,
};
use tenure_control::catalog::Harm;

use crate::commands::{
    failure::Failure,
    show,
    show::{count, printable},
};

/// Maximum number of flows or bad rows to list. `--output json` shows more.
const MAX_LISTED: usize = 20;

pub(super) fn list(catalogs: &[CatalogLine]) -> Result<(), Failure> {
    if catalogs.is_empty() {
        return show::line("no catalogs; see `tenure catalog --help` for how to create one");
    }
    let mut table = show::table(&["NAME", "SOURCE", "LAST READ", "ROWS", "RUNNING", "BAD ROWS", "HELD"]);
    for line in catalogs {
        let numbers = [line.rows, line.running, line.bad_rows].map(|number| number.to_string());
        let words = [line.name.clone(), line.source.clone(), read(line)];
        table.add_row(words.into_iter().chain(numbers).chain([show::or_dash(held(line))]).collect::<Vec<_>>());
    }
    show::print(&table)?;
    let mut errors = catalogs.iter().filter_map(|line| Some((&line.name, line.error.as_ref()?)));
    errors.try_for_each(|(name, why)| show::line(format!("{name}: {}", printable(why))))
}

pub(super) fn one(view: &CatalogView) -> Result<(), Failure> {
    let line = &view.line;
    let approve = |held: &HeldView| format!("tenure catalog approve {} {}", line.name, held.digest);
    let mut facts = vec![
        ("catalog", line.name.clone()),
        ("source", line.source.clone()),
        ("last read", read(line)),
        ("rows", summary(line)),
        ("running", line.running.to_string()),
        ("version", line.version.to_string()),
    ];
    facts.extend(line.rollout.as_ref().map(|it| ("rollout", rollout(it))));
    facts.extend(line.paused.then(|| ("paused", format!("to continue: tenure catalog resume {}", line.name))));
    facts.extend(view.pending_wave.iter().map(|wave| {
        let mut lines = vec![format!("checking what {} store after the change", count(wave.flows, "flow"))];
        lines.extend(wave.waits_for.iter().map(|it| format!("so far, {}", harm(it))));
        let approve = || format!("to continue without waiting: tenure catalog approve {} {}", line.name, wave.digest);
        lines.extend((!wave.waits_for.is_empty()).then(approve));
        ("wave", lines.join("\n"))
    }));
    facts.extend(
        line.error.iter().map(|why| ("error", format!("{}\nexisting flows are left unchanged", printable(why)))),
    );
    facts.extend((!view.approved_hosts.is_empty()).then(|| ("approved hosts", hosts(&view.approved_hosts))));
    facts.extend(view.notices.iter().map(|notice| ("notice", notice.clone())));
    facts.extend(view.harmed_flows.iter().map(|harmed| {
        let flows = format!("not recovered since this version changed them: {}", abbreviated(&harmed.flows));
        ("harmed", Vec::from_iter([flows].into_iter().chain(harmed.harms.iter().map(harm))).join("\n"))
    }));
    facts.extend(bad(&view.bad, MAX_LISTED));
    facts.extend(missing(view));
    facts.extend(view.removals.iter().map(|held| {
        let what = format!(
            "removal of {} of {} flows, whose rows are missing: {}",
            held.count,
            line.flows,
            abbreviated(&held.flows)
        );
        ("held", format!("{what}\nto approve: {}", approve(held)))
    }));
    facts.extend(view.failed_wave.iter().chain(&view.earlier_failed_waves).map(|held| {
        let is_only = view.earlier_failed_waves.is_empty();
        let changes = match line.held_changes {
            0 => "further changes".to_owned(),
            number if is_only => count(number, "change"),
            _ => "changes".to_owned(),
        };
        let fields = if held.fields.is_empty() { String::new() } else { format!(" to {}", abbreviated(&held.fields)) };
        let (fields, flows) = (printable(&fields), abbreviated(&held.flows));
        let mut lines = vec![format!("{changes}{fields}, because a wave has failed in {flows}")];
        lines.extend(held.harms.iter().map(harm));
        let remedy = "unless you intend this, find the cause with `tenure flow why ID` or `tenure flow tail ID --raw`, and \
            fix the template or the rows";
        lines.push(remedy.to_owned());
        let undo = format!("to undo the change: tenure catalog rollback {}", line.name);
        if line.rollout.is_some() {
            lines.push(undo);
            lines.extend(rewind_advice(held).map(str::to_owned));
        }
        lines.push(format!("to continue anyway: {}", approve(held)));
        ("held", lines.join("\n"))
    }));
    show::facts(&facts)
}

/// Returns how to get the records back, if the flows of a failed wave have skipped some.
pub(super) fn rewind_advice(wave: &HeldView) -> Option<&'static str> {
    let has_skipped = wave.harms.iter().any(|it| matches!(it.code.parse(), Ok(Harm::Filtered | Harm::FewerRecords)));
    has_skipped.then_some("to fetch the missed records again, roll back with --rewind, which you cannot add later")
}

pub(super) fn rollout(rollout: &RolloutView) -> String {
    let state = match rollout.state {
        RolloutState::Running => "running",
        RolloutState::Paused => "paused",
        RolloutState::Stopped => "stopped",
        RolloutState::RollingBack => "rolling back",
    };
    match rollout.changed.zip(rollout.flows) {
        Some((changed, flows)) => format!("{state}, {changed} of {} changed", count(flows, "flow")),
        None => state.to_owned(),
    }
}

pub(super) fn hosts(all: &[String]) -> String {
    printable(&abbreviated(all))
}

pub(super) fn harm(HarmView { detail, example, reason, .. }: &HarmView) -> String {
    let reason = reason.as_ref().map(|it| format!(": {} ({})", it.detail, it.code)).unwrap_or_default();
    format!("{detail}; see {example}{reason}")
}

pub(super) fn preview(preview: &PreviewView) -> Result<(), Failure> {
    let lists = [("create", &preview.create), ("change", &preview.change), ("remove", &preview.remove)];
    let mut facts: Vec<_> =
        lists.iter().filter(|(_, it)| !it.is_empty()).map(|(verb, it)| (*verb, abbreviated(it))).collect();
    facts.extend(preview.samples.iter().map(|flow| ("flow", flow.to_string())));
    facts.extend(preview.notices.iter().map(|notice| ("notice", notice.clone())));
    facts.extend(bad(&preview.bad, usize::MAX));
    show::facts(&facts)
}

pub(super) fn forecast(PreviewView { rows, create, change, remove, bad, .. }: &PreviewView) -> String {
    let flows =
        format!("{} to create, {} to change, {} to remove", count(create.len(), "flow"), change.len(), remove.len());
    format!("{}, {flows}, {}", count(*rows, "row"), count(bad.len(), "bad row"))
}

pub(super) fn summary(line: &CatalogLine) -> String {
    let mut parts = vec![count(line.rows, "row"), count(line.flows, "flow")];
    let open = [(line.to_create, "to create"), (line.to_change, "to change"), (line.missing, "without a row")];
    parts.extend(open.iter().filter(|(number, _)| *number > 0).map(|(number, what)| format!("{number} {what}")));
    parts.extend((line.bad_rows > 0).then(|| count(line.bad_rows, "bad row")));
    parts.join(", ")
}

fn read(line: &CatalogLine) -> String {
    match line.read_age_ms {
        _ if line.removing => "being removed".to_owned(),
        Some(age) => format!("{} ago", show::span(Duration::from_millis(age))),
        None => "not yet".to_owned(),
    }
}

fn held(line: &CatalogLine) -> Option<String> {
    let both = [(line.held_removals, "removal"), (line.held_changes, "change")];
    let mut held: Vec<String> =
        both.iter().filter(|(number, _)| *number > 0).map(|(n, what)| count(*n, what)).collect();
    held.extend((line.held_changes == 0 && line.wave_failure.is_some()).then(|| "failed wave".to_owned()));
    held.extend(line.paused.then(|| "paused".to_owned()));
    (!held.is_empty()).then(|| held.join(", "))
}

/// Lists the flows whose rows are missing, with one entry for the flows that will be removed at the same time.
fn missing(view: &CatalogView) -> Vec<(&'static str, String)> {
    let mut facts = Vec::new();
    for rows in view.missing_rows.chunk_by(|a, b| a.detail == b.detail).take(MAX_LISTED) {
        let flows: Vec<String> = rows.iter().map(|row| row.flow.clone()).collect();
        facts.push(("no row", format!("{} {}: {}", count(rows.len(), "flow"), rows[0].detail, abbreviated(&flows))));
    }
    if view.missing_rows.iter().any(|row| row.due_in_ms.is_some()) {
        facts.push(("", format!("to remove them now: tenure catalog prune {} --all", view.line.name)));
    }
    facts
}

fn bad(rows: &[BadRowView], limit: usize) -> Vec<(&'static str, String)> {
    let output = |BadRowView { flow, invalid_id, why }: &BadRowView| match flow {
        Some(flow) => ("bad row", format!("{flow}: {}", printable(why))),
        None if *invalid_id => ("bad row", printable(why)),
        None => ("bad row", format!("{}; removals need approval as long as a row has no ID", printable(why))),
    };
    let more =
        (rows.len() > limit).then(|| ("bad row", ".. run `tenure catalog check FILE` to list all bad rows".to_owned()));
    rows.iter().take(limit).map(output).chain(more).collect()
}

fn abbreviated(flows: &[String]) -> String {
    let more = if flows.len() > MAX_LISTED { ", .." } else { "" };
    format!("{}{more}", flows[..flows.len().min(MAX_LISTED)].join(", "))
}

//! `tenure verify --audit`, `--install-audit` and `--remove-audit`.

use serde::Serialize;
use serde_json::json;
use tenure_core::flow::spec::Database;

use super::{
    super::{
        failure::{Failure, Failures},
        format::Format,
        show,
    },
    Verify, about, batches_of, in_short, told, verdict,
};
use crate::verify::{databases, finding::Finding, target::CheckedSink, trail::TrailSummary};

/// The result of checking one sink's audit trail.
#[derive(Serialize)]
struct Judged {
    sink: String,
    #[serde(flatten)]
    told: TrailSummary,
    findings: Vec<Finding>,
}

pub(super) async fn check(how: &Verify, format: Format, targets: &[CheckedSink]) -> Result<(), Failure> {
    let (mut all, mut failures) = (Vec::new(), Failures::new(format));
    for target in targets {
        match judge(how, target).await {
            Ok(judged) => all.push(judged),
            Err(failure) => failures.note(&about(&target.database), failure)?,
        }
    }
    match format {
        Format::Table => all.iter().try_for_each(tell)?,
        Format::Json | Format::Ndjson => show::list(format, &all, &all)?,
    }
    verdict(all.iter().flat_map(|judged| &judged.findings))?;
    failures.end()
}

async fn judge(how: &Verify, target: &CheckedSink) -> Result<Judged, Failure> {
    let sink = how.open(target).await?;
    let (told, findings) = sink.audit(target).await?;
    Ok(Judged { sink: sink.name(), told, findings })
}

fn tell(judged: &Judged) -> Result<(), Failure> {
    let Judged { sink, told: TrailSummary { changes, claims, batches, flows }, findings } = judged;
    show::line(sink)?;
    told::findings(findings)?;
    show::line(format!(
        "{} ({}, {}) of {}, in commit order: {}",
        show::count(*changes, "change"),
        show::count(*claims, "claim"),
        batches_of(*batches),
        show::count(*flows, "flow"),
        in_short(findings)
    ))
}

/// Prints or runs the SQL scripts that install or remove audit trails.
pub(super) async fn script(how: &Verify, format: Format, targets: &[CheckedSink]) -> Result<(), Failure> {
    let of = |database: &Database| {
        if how.install_audit { databases::install(database) } else { databases::remove(database) }
    };
    for CheckedSink { database, .. } in targets {
        let script = of(database)?;
        if !how.apply {
            match format {
                Format::Table => show::line(format!("-- {}\n{}", about(database), script.trim_end()))?,
                Format::Json | Format::Ndjson => {
                    show::json(format, &json!({ "sink": about(database), "sql": script }))?
                }
            }
            continue;
        }
        databases::run(database, &script).await?;
        let done = if how.install_audit { "the audit trail has begun" } else { "the audit trail is removed" };
        match format {
            Format::Table => show::line(format!("{}: {done}", about(database)))?,
            Format::Json | Format::Ndjson => show::json(format, &json!({ "sink": about(database), "done": done }))?,
        }
    }
    Ok(())
}

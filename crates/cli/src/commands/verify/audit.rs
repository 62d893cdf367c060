//! `tenure verify --audit`, `--install-audit` and `--remove-audit`.

use serde::Serialize;
use serde_json::json;
use tenure_document::flow::spec::Database;
use tenure_verify::{databases, finding::Finding, target::CheckedSink, trail::TrailSummary};

use super::{
    super::{
        failure::{Failure, Failures},
        format::Format,
        show,
    },
    Verify, about, batches_of, output, summarise,
};

/// The result of checking one sink's audit trail.
#[derive(Serialize)]
struct AuditResult {
    sink: String,
    #[serde(flatten)]
    summary: TrailSummary,
    findings: Vec<Finding>,
}

pub(super) async fn check(args: &Verify, format: Format, targets: &[CheckedSink]) -> Result<(), Failure> {
    let (mut all, mut failures) = (Vec::new(), Failures::new(format));
    for target in targets {
        match judge(args, target).await {
            Ok(judged) => all.push(judged),
            Err(failure) => failures.note(&about(&target.database), failure)?,
        }
    }
    match format {
        Format::Table => all.iter().try_for_each(print_result)?,
        Format::Json | Format::Ndjson => show::list(format, &all, &all)?,
    }
    args.conclude(all.iter().flat_map(|judged| &judged.findings), failures)
}

async fn judge(args: &Verify, target: &CheckedSink) -> Result<AuditResult, Failure> {
    let sink = args.open(target).await?;
    let (summary, findings) = sink.audit(target).await?;
    Ok(AuditResult { sink: sink.name(), summary, findings })
}

fn print_result(judged: &AuditResult) -> Result<(), Failure> {
    let AuditResult { sink, summary: TrailSummary { changes, claims, batches, flows }, findings } = judged;
    show::line(sink)?;
    output::findings(findings)?;
    show::line(format!(
        "{} ({}, {}) of {}, in commit order: {}",
        show::count(*changes, "change"),
        show::count(*claims, "claim"),
        batches_of(*batches),
        show::count(*flows, "flow"),
        summarise(findings)
    ))
}

/// Prints or runs the SQL scripts that install or remove audit trails.
pub(super) async fn script(args: &Verify, format: Format, targets: &[CheckedSink]) -> Result<(), Failure> {
    let of = |database: &Database| {
        if args.install_audit { databases::install(database) } else { databases::remove(database) }
    };
    for CheckedSink { database, .. } in targets {
        let script = of(database)?;
        if !args.apply {
            match format {
                Format::Table => show::line(format!("-- {}\n{}", about(database), script.trim_end()))?,
                Format::Json | Format::Ndjson => {
                    show::json(format, &json!({ "sink": about(database), "sql": script }))?
                }
            }
            continue;
        }
        databases::run(database, &script).await?;
        let done = if args.install_audit { "the audit trail has begun" } else { "the audit trail is removed" };
        match format {
            Format::Table => show::line(format!("{}: {done}", about(database)))?,
            Format::Json | Format::Ndjson => show::json(format, &json!({ "sink": about(database), "done": done }))?,
        }
    }
    Ok(())
}

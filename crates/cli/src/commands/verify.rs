//! `tenure verify`: checks the contents of sinks. It queries the databases directly, and contacts the cluster only with
//! `--cluster` or to fetch the flows of a catalog.

mod audit;
mod catalog;
mod output;
mod watch;

use std::{collections::BTreeMap, time::Duration};

use clap::{ArgGroup, Args};
use tenure_api::views::{FlowLine, StateView};
use tenure_connector::sink::database_at;
use tenure_document::flow::spec::{Database, DatabaseAddress, Secret, Span};
use tenure_system::document_files;
use tenure_verify::{
    databases::{OpenSink, VerifyError},
    finding::Finding,
    moment,
    roster::{KnownCluster, ReportedFlowState},
    target::{CheckedSink, Claims},
};
use tokio::time::sleep;

use super::{
    client::Client,
    failure::{Failure, Failures},
    format::Format,
    show,
};

pub(super) const EXAMPLES: &str = "\
Examples:
  tenure verify -f feeds.yaml                  check that the rows and the fence rows are consistent
  tenure verify -f feeds.yaml --sequence seq --per feed
                                               also check each feed for gaps and duplicates
  tenure verify -f catalog.yaml --sequence seq check the flows that the cluster has for a catalog
  tenure verify -f feeds.yaml --strict         also fail if something could not be checked
  tenure verify -f feeds.yaml --cluster        also compare the fences with the cluster's assignments
  tenure verify -f feeds.yaml --watch 60s      check for a minute that no fence or position moves backwards
  tenure verify -f feeds.yaml --install-audit  print the SQL for an audit trail; add --apply to run it
  tenure verify -f feeds.yaml --audit          check every change in the audit trail, in commit order
  tenure verify --sqlite feeds.db --table trades --sequence seq --per feed
                                               check a table without flow documents
  tenure verify --url-env PG_URL               check only the fence rows of a database

A fence row is Tenure's own record of a flow in the sink: it holds the fencing token and the position.
The command always checks that fence rows are well-formed. With flow documents, it also checks that no
flow has rows without a fence row or a position without rows, and that the last row matches the fence's
position, because one transaction writes both. That comparison needs a column that holds the position as
an integer.

All data is read in one snapshot, which locks no rows and does not block writers. No check can detect
records that are missing before the first row or after the last one.

A violation is damage that nothing explains. A note has a known or harmless cause.
An unchecked item is something that the command skipped or could not decide, so it may hide a violation.

Exit codes: 0 no violations; 1 a violation, or a sink rejected a query; 2 invalid usage; 3 a file, table,
column, secret or catalog was not found; 4 a catalog's flows do not have its document's kind of sink;
5 a sink or the cluster cannot be reached; 6 something could not be checked, and --strict was given.";

/// The exit code of an incomplete check with `--strict`.
const INCOMPLETE_EXIT_CODE: u8 = 6;

/// The arguments of `tenure verify`.
#[derive(Args)]
#[command(
    group(ArgGroup::new("where").required(true).args(["files", "sqlite", "url_env", "url_file"])),
    group(ArgGroup::new("mode").args(["watch", "audit", "install_audit", "remove_audit"]))
)]
pub(super) struct Verify {
    /// Check the sinks of these flow or catalog documents: files, directories, or - for standard input. A catalog's
    /// flows are fetched from the cluster (see --server).
    #[arg(short = 'f', long = "file", num_args = 1.., value_name = "FILE|DIR|-", help_heading = "Selecting sinks")]
    files: Vec<String>,
    /// Check this SQLite file.
    #[arg(long, value_name = "PATH", help_heading = "Selecting sinks")]
    sqlite: Option<String>,
    /// Check the database whose connection string is in this environment variable.
    #[arg(long, value_name = "VARIABLE", help_heading = "Selecting sinks")]
    url_env: Option<String>,
    /// Check the database whose connection string is in this file.
    #[arg(long, value_name = "PATH", help_heading = "Selecting sinks")]
    url_file: Option<String>,
    /// Check only this table. If no flow documents are given, use this option to name the table whose rows are checked.
    #[arg(long, value_name = "TABLE", help_heading = "Selecting rows")]
    table: Option<String>,
    /// The column that numbers each feed's records consecutively. A missing or duplicate number is a violation, unless
    /// the flow document's settings account for it.
    #[arg(long, value_name = "COLUMN", conflicts_with = "mode", help_heading = "Selecting rows")]
    sequence: Option<String>,
    /// The column that shows which flow wrote each row, if several flows share a table. The column must contain the
    /// flow's ID or the value of one of the flow's params. For a catalog, Tenure by default looks for a param that has
    /// a different value for each flow. It then uses the column that stores this param or has the same name.
    #[arg(long, value_name = "COLUMN", conflicts_with = "mode", help_heading = "Selecting rows")]
    per: Option<String>,
    /// Also compare each fence with the flow's current holder, as reported by the cluster (see --server).
    #[arg(long, conflicts_with = "mode", help_heading = "Checks")]
    cluster: bool,
    /// Exit with code 6 if no violation was found, but something could not be checked.
    #[arg(long, conflicts_with_all = ["install_audit", "remove_audit"], help_heading = "Checks")]
    strict: bool,
    /// Poll the sinks for this long, such as 60s, and check that fences and positions never move backwards.
    #[arg(long, value_name = "SPAN", help_heading = "Checks")]
    watch: Option<Span>,
    /// The interval between polls, for --watch.
    #[arg(long, value_name = "SPAN", default_value = "1s", requires = "watch", help_heading = "Checks")]
    every: Span,
    /// Check every change in the audit trail that --install-audit set up.
    #[arg(long, help_heading = "Checks")]
    audit: bool,
    /// Print the SQL that makes the sink record all changes to its fence rows in an audit trail. An existing trail is
    /// restarted from scratch.
    #[arg(long, help_heading = "Audit trail")]
    install_audit: bool,
    /// Print the SQL that removes the audit trail.
    #[arg(long, help_heading = "Audit trail")]
    remove_audit: bool,
    /// Run the SQL of --install-audit or --remove-audit instead of printing it.
    #[arg(long, help_heading = "Audit trail")]
    apply: bool,
    /// The timeout for each database statement.
    #[arg(long, value_name = "SPAN", default_value = "60s")]
    timeout: Span,
    /// List every flow, instead of only the first 20.
    #[arg(long)]
    all: bool,
}

impl Verify {
    pub(super) async fn run(&self, client: &Client) -> Result<(), Failure> {
        let targets = self.targets(client).await?;
        if self.install_audit || self.remove_audit {
            return audit::script(self, client.format, &targets).await;
        }
        if self.apply {
            return Err(Failure::Usage("--apply requires --install-audit or --remove-audit".to_owned()));
        }
        match self.watch {
            Some(span) => watch::watch(self, client.format, &targets, span.0).await,
            None if self.audit => audit::check(self, client.format, &targets).await,
            None => self.moment(client, &targets).await,
        }
    }

    async fn targets(&self, client: &Client) -> Result<Vec<CheckedSink>, Failure> {
        let claims = Claims { sequence: self.sequence.clone(), per: self.per.clone(), table: self.table.clone() };
        let bare = [
            self.sqlite.clone().map(Database::Sqlite),
            self.url_env.clone().map(|name| database_at(Secret::Env(name))),
            self.url_file.clone().map(|path| database_at(Secret::File(path))),
        ];
        if let Some(database) = bare.into_iter().flatten().next() {
            if self.table.is_none() && (self.sequence.is_some() || self.per.is_some()) {
                return Err(Failure::Usage(
                    "--sequence and --per require --table unless flow documents are given".to_owned(),
                ));
            }
            return Ok(vec![CheckedSink::bare(database, &claims)]);
        }
        let all = document_files::read(&self.files)?;
        if !all.errors.is_empty() {
            return Err(Failure::Documents(all.errors));
        }
        if all.flows.is_empty() && all.catalogs.is_empty() {
            return Err(Failure::no_document(&self.files));
        }
        let mut generated = Vec::new();
        for found in &all.catalogs {
            generated.extend(catalog::flows(client, &found.document).await?);
        }
        let targets = CheckedSink::with_catalogs(all.flows.iter().map(|found| &found.spec), &generated, &claims);
        if targets.is_empty() {
            let what = self.table.as_ref().map_or("a database sink".to_owned(), |t| format!("a table named {t}"));
            return Err(Failure::NotFound(format!("no flow in {} writes to {what}", self.files.join(", "))));
        }
        Ok(targets)
    }

    async fn open(&self, target: &CheckedSink) -> Result<OpenSink, Failure> {
        let sink = OpenSink::open(&target.database, self.timeout.0).await?;
        sink.check_tables(target).await?;
        Ok(sink)
    }

    /// Checks a snapshot of each sink. A sink that cannot be queried does not prevent the others from being checked.
    async fn moment(&self, client: &Client, targets: &[CheckedSink]) -> Result<(), Failure> {
        let (mut reports, mut failures) = (Vec::new(), Failures::new(client.format));
        if client.format == Format::Table && self.per.is_none() {
            for table in targets.iter().flat_map(|target| &target.tables) {
                let Some(per) = &table.per else { continue };
                show::line(format!("the rows of {} are matched to flows by the column {per}", table.name))?;
            }
        }
        for target in targets {
            match self.report(client, target).await {
                Ok(report) => reports.push(report),
                Err(failure) => failures.note(&about(&target.database), failure)?,
            }
        }
        output::reports(client.format, &reports, self.all)?;
        self.conclude(reports.iter().flat_map(|it| &it.report.findings), failures)
    }

    /// Chooses the exit code. A violation comes first, then a sink that failed, and then an incomplete check.
    fn conclude<'f>(&self, findings: impl IntoIterator<Item = &'f Finding>, failures: Failures) -> Result<(), Failure> {
        let counts = FindingCounts::of(findings);
        if counts.violations > 0 {
            return Err(Failure::Reported(1));
        }
        failures.end()?;
        if self.strict && counts.unchecked > 0 { Err(Failure::Reported(INCOMPLETE_EXIT_CODE)) } else { Ok(()) }
    }

    async fn report(&self, client: &Client, target: &CheckedSink) -> Result<output::SinkReport, Failure> {
        let sink = self.open(target).await?;
        let report = match self.cluster {
            true => compare_with_cluster(client, &sink, target).await?,
            false => moment::judge(target, &sink.read_facts(target).await?, None),
        };
        Ok(output::SinkReport { sink: sink.name(), report })
    }
}

/// Maximum number of times to repeat the cluster query when its result seems older than the data in the sink.
const MAX_CLUSTER_RETRIES: usize = 3;
const CLUSTER_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Compares a snapshot of a sink with the cluster's state. The cluster is queried before and after the snapshot is
/// taken.
///
/// If the first query shows a flow as running, the snapshot must show that the flow has claimed its fence. Every claim
/// in the snapshot must also appear in the second query's result. The queried server may lag slightly behind the sink,
/// so the second query is retried if a claim is missing.
async fn compare_with_cluster(
    client: &Client,
    sink: &OpenSink,
    target: &CheckedSink,
) -> Result<moment::Report, Failure> {
    let before = cluster(client).await?;
    let facts = sink.read_facts(target).await?;
    let mut known = KnownCluster { before, after: cluster(client).await? };
    let mut report = moment::judge(target, &facts, Some(&known));
    for _ in 0..MAX_CLUSTER_RETRIES {
        if !report.findings.iter().any(|finding| finding.code == "fence_above_cluster") {
            break;
        }
        sleep(CLUSTER_RETRY_DELAY).await;
        known.after = cluster(client).await?;
        report = moment::judge(target, &facts, Some(&known));
    }
    Ok(report)
}

async fn cluster(client: &Client) -> Result<BTreeMap<String, ReportedFlowState>, Failure> {
    let (_, flows) = client.flows(&[]).await?;
    Ok(flows.into_iter().map(|line| (line.id.clone(), cluster_view_of(&line))).collect())
}

fn cluster_view_of(line: &FlowLine) -> ReportedFlowState {
    let mut parts = line.token.iter().flat_map(|token| token.split('.')).map_while(|part| part.parse().ok());
    ReportedFlowState { owner: parts.next().zip(parts.next()), running: line.state == StateView::Running }
}

impl From<VerifyError> for Failure {
    fn from(error: VerifyError) -> Failure {
        match error {
            VerifyError::Missing(what) => Failure::NotFound(what),
            VerifyError::Unreachable(what) => Failure::Unavailable(what),
            VerifyError::Refused(what) => Failure::failed(what),
        }
    }
}

/// The number of findings of each kind. `notes` does not include the unchecked ones.
#[derive(Default)]
struct FindingCounts {
    violations: usize,
    unchecked: usize,
    notes: usize,
}

impl FindingCounts {
    fn of<'f>(findings: impl IntoIterator<Item = &'f Finding>) -> FindingCounts {
        let mut counts = FindingCounts::default();
        for finding in findings {
            if finding.is_violation() {
                counts.violations += 1;
            } else if finding.is_unchecked {
                counts.unchecked += 1;
            } else {
                counts.notes += 1;
            }
        }
        counts
    }
}

/// Summarises findings, such as `no violations`, `2 violations and 1 note` or `incomplete check (1 unchecked item)`.
/// Only a complete check reports `no violations`.
fn summarise<'f>(findings: impl IntoIterator<Item = &'f Finding>) -> String {
    let FindingCounts { violations, unchecked, notes } = FindingCounts::of(findings);
    if unchecked > 0 {
        let found = if violations > 0 { format!("{}; ", show::count(violations, "violation")) } else { String::new() };
        let notes = if notes > 0 { format!(", {}", show::count(notes, "note")) } else { String::new() };
        return format!("{found}incomplete check ({}{notes})", show::count(unchecked, "unchecked item"));
    }
    match (violations, notes) {
        (0, 0) => "no violations".to_owned(),
        (0, n) => format!("no violations, {}", show::count(n, "note")),
        (n, 0) => show::count(n, "violation"),
        (n, m) => format!("{} and {}", show::count(n, "violation"), show::count(m, "note")),
    }
}

/// Describes a sink without connecting to it, so that SQL scripts can be printed without a database connection.
fn about(database: &Database) -> String {
    let kind = database.kind();
    let url = match database.address() {
        DatabaseAddress::Plain(address) => return format!("{kind} {address}"),
        DatabaseAddress::Secret(url) => url,
    };
    match url {
        Secret::Env(name) => format!("{kind} (url: variable {name})"),
        Secret::File(path) => format!("{kind} (url: file {path})"),
        Secret::Value(_) | Secret::Sealed(_) => format!("{kind} (url: in the document)"),
    }
}

/// Formats a number of batches: `1 batch`, `2 batches`.
fn batches_of(number: usize) -> String {
    if number == 1 { "1 batch".to_owned() } else { format!("{number} batches") }
}

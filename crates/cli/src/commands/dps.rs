//! `tenure dps`: commands for the dataspace data plane. They need no cluster.

use std::{io, path::PathBuf};

use clap::{Args, Subcommand};
use tenure_config::LocalDpsConfig;
use tenure_dataspace::check::{AssetList, AssetReport, AssetResult, CheckedAsset, check_assets};
use tenure_system::{bounded, encoding};

use super::{
    failure::{Failure, warning},
    format::Format,
    local_node, show,
};

/// Maximum size of a file with assets. An asset takes about one kilobyte.
const MAX_FILE_BYTES: usize = 128 * 1024 * 1024;

pub(super) const EXAMPLES: &str = "\
Examples:
  Fetch the assets from EDC's management API:
    curl --fail-with-body -H \"x-api-key: $KEY\" -H 'content-type: application/json' -o assets.json \\
      -d '{\"@context\": {\"@vocab\": \"https://w3id.org/edc/v0.0.1/ns/\"}, \"limit\": 100000}' \\
      http://edc:8181/api/management/v3/assets/request

  Check them against the servers' settings:
    tenure dps check -f assets.json --config tenure.toml";

/// The subcommands of `tenure dps`.
#[derive(Subcommand)]
pub(super) enum Dps {
    /// Name each asset of an EDC control plane that Tenure would refuse, and give the reason.
    ///
    /// No cluster is needed, and the assets' servers are not contacted. With the servers' settings, this also checks
    /// `dps.reach`, `dps.secrets.dir` and `dps.register.source-types`. The exit code is 1 if an asset would be refused,
    /// or if the input has no assets. An asset that stays with another data plane is listed, but is not an error.
    #[command(after_help = EXAMPLES)]
    Check(CheckAssets),
}

/// The arguments of `tenure dps check`.
#[derive(Args)]
pub(super) struct CheckAssets {
    /// Files with responses of EDC's management API, or - for standard input. A file may have several pages, or one
    /// asset per line.
    #[arg(short = 'f', long = "file", num_args = 1.., required = true, value_name = "FILE|-")]
    files: Vec<String>,
    /// The servers' settings file, or env:NAME for an environment variable with its contents [default: tenure.toml, if
    /// it exists].
    #[arg(long, env = "TENURE_CONFIG", value_name = "FILE")]
    config: Option<PathBuf>,
}

impl Dps {
    pub(super) async fn run(self, format: Format) -> Result<(), Failure> {
        let Dps::Check(check) = self;
        let (settings, list) = (check.settings()?, check.assets()?);
        let report = check_assets(&list, settings.as_ref()).await.map_err(|error| Failure::Usage(error.to_string()))?;
        match format {
            Format::Table => print(&report)?,
            Format::Json | Format::Ndjson => show::list(format, &report, &report.assets)?,
        }
        if format != Format::Json {
            report.warnings.iter().for_each(|text| warning(text));
        }
        let has_refused = report.assets.iter().any(|asset| asset.result == AssetResult::Refused);
        if has_refused { Err(Failure::Reported(1)) } else { Ok(()) }
    }
}

impl CheckAssets {
    fn settings(&self) -> Result<Option<LocalDpsConfig>, Failure> {
        let settings = local_node::settings(self.config.clone()).map_err(Failure::Usage)?;
        match (settings.local_dps().map_err(|problems| Failure::Usage(problems.join("; ")))?, &self.config) {
            (None, Some(file)) => Err(Failure::Usage(format!(
                "{} has no [dps] section; pass the settings file of a server with --config",
                file.display()
            ))),
            (settings, _) => Ok(settings),
        }
    }

    fn assets(&self) -> Result<AssetList, Failure> {
        let mut list = AssetList::default();
        for file in &self.files {
            let (name, bytes) = match file.as_str() {
                "-" => ("stdin", bounded::read(io::stdin(), MAX_FILE_BYTES)),
                path => (path, bounded::read_file(path, MAX_FILE_BYTES)),
            };
            let failed = |why: String| Failure::Failed(format!("{name}: {why}"));
            let bytes = bytes.map_err(|error| failed(error.to_string()))?;
            // JSON has no NUL characters, whereas UTF-16 without a byte order mark would pass for UTF-8.
            let text = encoding::text_of(&bytes).filter(|text| !text.contains('\0'));
            let text = text.ok_or_else(|| failed("the text is not UTF-8; save it as UTF-8".to_owned()))?;
            list.add(&text).map_err(|error| failed(error.to_string()))?;
        }
        if list.is_empty() {
            return Err(Failure::failed(
                "the list has no assets, so nothing was checked; check the request's URL, filter and offset",
            ));
        }
        Ok(list)
    }
}

/// Prints a line for each asset that Tenure would not serve, and then the totals.
fn print(report: &AssetReport) -> Result<(), Failure> {
    for CheckedAsset { id, result, reason } in &report.assets {
        let outcome = match result {
            AssetResult::Accepted => continue,
            AssetResult::Refused => "refused",
            AssetResult::OtherDataPlane => "stays with another data plane",
        };
        show::line(show::printable(&format!("{id}: {outcome}: {}", reason.as_deref().unwrap_or_default())))?;
    }
    let count = |result| report.assets.iter().filter(|asset| asset.result == result).count();
    let [accepted, refused, others] =
        [AssetResult::Accepted, AssetResult::Refused, AssetResult::OtherDataPlane].map(count);
    let total = show::count(report.assets.len(), "asset");
    show::line(format!("{total}: {accepted} accepted, {refused} refused, {others} for another data plane"))
}

//! `tenure director`: starts a director, advertises a service, or queries the running directors.

use std::{process::ExitCode, time::Duration};

use clap::{Args, Subcommand};
use reqwest::Method;
use tenure_api::views::{AdView, AdsView, DirectorsView, DowntimeRequest};
use tenure_config::{DEFAULT_DIRECTOR_ADDRESS, RawAdvertise, RawDirector};
use tenure_director::discovery::resolve;
use tenure_document::{base_url::BaseUrl, flow::spec::Span};

use super::{
    ClientOptions,
    client::Client,
    failure::{Failure, note},
    format::Format,
    runtime, show, up,
};

pub(super) const EXAMPLES: &str = "\
Examples:
  Start a director on 127.0.0.1:7072, and a second one that shares its advertisements:
    tenure director up
    tenure director up --listen 127.0.0.1:7073 --directors http://127.0.0.1:7072

  Advertise a service to both directors, and reach it through the second:
    tenure director advertise files-eu --url http://127.0.0.1:9000 --serves /data/eu
    curl -L http://127.0.0.1:7073/data/eu/a.csv

  Stop sending clients to the service for two hours:
    tenure director downtime files-eu --for 2h --reason \"new disks\"";

const ADVERTISE_EXAMPLES: &str = "\
Examples:
  Advertise a service to the directors on this machine, while it accepts connections:
    tenure director advertise files-eu --url http://127.0.0.1:9000 --serves /data/eu

  Advertise a cache, which receives reads but no uploads:
    tenure director advertise cache-1 --url http://127.0.0.1:9001 --serves /data --role cache

  Advertise a service to remote directors, while its health endpoint responds:
    tenure director advertise files-eu --url https://files.example.org --serves /data/eu \\
      --health /healthz --directors https://d1.example.org:7072,https://d2.example.org:7072

Directors that have a secret require an API token in TENURE_TOKEN. Create the token with:
    tenure token files-eu --serves /data/eu

On SIGTERM or Ctrl-C, the command withdraws the service and exits. A second signal makes it exit immediately.";

/// A director that does not respond to a health check within this time is skipped.
const HEALTH_CHECK_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Args)]
pub(super) struct Director {
    /// Comma-separated URLs of directors: the peers for `director up`, or the directors to contact for the other
    /// commands. A URL with a path points to a document that lists directors.
    #[arg(long, global = true, env = "TENURE_DIRECTORS", value_name = "URL", value_delimiter = ',')]
    directors: Vec<String>,
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Subcommand)]
enum Verb {
    /// Start a director.
    Up(Box<RawDirector>),
    /// Keep a service advertised to all directors while its health check passes.
    ///
    /// The command runs until it is stopped. It advertises the service to the directors in --directors, and to all
    /// other directors that it discovers through them. Directors do not redirect to the service while its health check
    /// fails. Stopping the command withdraws the service. The command retries unreachable directors, but exits with
    /// code 1 if every director rejects the first advertisement or the API token.
    #[command(after_help = ADVERTISE_EXAMPLES)]
    Advertise(Box<RawAdvertise>),
    #[command(flatten)]
    ClientCommand(ClientCommand),
}

#[derive(Subcommand)]
enum ClientCommand {
    /// List the directors, and when each was last seen.
    Ls,
    /// List the advertised services, when each was last seen, and why any of them is not offered to clients.
    Ads,
    /// Declare a downtime, during which no clients are redirected to a service.
    Downtime {
        /// The name of the service.
        service: String,
        /// Duration of the downtime, starting now, such as 2h.
        #[arg(long = "for", value_name = "SPAN", required_unless_present = "end")]
        span: Option<Span>,
        /// An explanation that is shown to clients during the downtime.
        #[arg(long, value_name = "TEXT")]
        reason: Option<String>,
        /// End the service's downtime now.
        #[arg(long, conflicts_with_all = ["span", "reason"])]
        end: bool,
    },
}

impl Director {
    pub(super) fn run(self, options: &ClientOptions) -> Result<ExitCode, Failure> {
        match self.verb {
            Verb::Up(raw) => up::director(*raw, self.directors, options.output),
            Verb::Advertise(raw) => up::advertise(*raw, self.directors, options.output),
            Verb::ClientCommand(call) => runtime()?.block_on(async {
                call.run(&first_reachable(self.directors, options.output).await?).await.map(|()| ExitCode::SUCCESS)
            }),
        }
    }
}

async fn first_reachable(mut given: Vec<String>, output: Format) -> Result<Client, Failure> {
    given.extend(given.is_empty().then(|| format!("http://{DEFAULT_DIRECTOR_ADDRESS}")));
    let mut errors = Vec::new();
    for url in given {
        let url = BaseUrl::new(&url).map_err(|why| Failure::Usage(format!("--directors: {why}")))?;
        for director in resolve(&url).await.map_err(|why| errors.push(why.to_string())).unwrap_or_default() {
            let client = Client::new(&ClientOptions { server: Some(director.to_string()), output })?;
            match client.request(Method::GET, &["healthz"], &[]).timeout(HEALTH_CHECK_TIMEOUT).send().await {
                Ok(_) => return Ok(client),
                Err(error) => errors.push(format!("{director}: {}", tenure_identity::http::root_cause(&error))),
            }
        }
    }
    let remedy = "start one with `tenure director up`, or specify directors with --directors";
    Err(Failure::Unavailable(format!("no director is reachable: {}\n  {remedy}", errors.join("; "))))
}

impl ClientCommand {
    async fn run(self, client: &Client) -> Result<(), Failure> {
        match self {
            ClientCommand::Ls => {
                let all: DirectorsView = client.get(&["v1", "directors"], &[]).await?;
                let mut table = show::table(&["DIRECTOR", "LAST SEEN"]);
                table.add_rows(all.directors.iter().map(|it| [it.url.to_string(), ago(it.heard_ms)]));
                if client.format == Format::Table {
                    show::print(&table)
                } else {
                    show::list(client.format, &all, &all.directors)
                }
            }
            ClientCommand::Ads => {
                let all: AdsView = client.get(&["v1", "ads"], &[]).await?;
                if client.format == Format::Table {
                    print_ads(&all.ads)
                } else {
                    show::list(client.format, &all, &all.ads)
                }
            }
            ClientCommand::Downtime { service, span, reason, end: _ } => {
                let body =
                    DowntimeRequest { span: span.unwrap_or(Span(Duration::ZERO)), reason: reason.unwrap_or_default() };
                let ad: AdView =
                    client.read(client.request(Method::PUT, &["v1", "downtimes", &service], &[]).json(&body)).await?;
                if ad.url.is_none() {
                    note(&format!("no service named {service} is known; check the name"));
                }
                if client.format == Format::Table { print_ads(&[ad]) } else { show::json(client.format, &ad) }
            }
        }
    }
}

fn print_ads(ads: &[AdView]) -> Result<(), Failure> {
    let mut table = show::table(&["SERVICE", "STATE", "URL", "SERVES", "ROLE", "LAST SEEN", "REASON"]);
    for AdView { name, url, serves, role, flows, heard_ms, state, detail, .. } in ads {
        let serves =
            Vec::from_iter(serves.iter().cloned().chain((*flows > 0).then(|| show::count(*flows, "flow")))).join(" ");
        let why = show::printable(detail.as_deref().unwrap_or_default());
        let (url, role) = (show::or_dash(url.as_ref()), show::or_dash(role.as_ref()));
        table.add_row([name, state, &url, &serves, &role, &show::or_dash(heard_ms.map(ago)), &why]);
    }
    show::print(&table)
}

fn ago(millis: u64) -> String {
    format!("{} ago", show::span(Duration::from_millis(millis)))
}

//! `tenure usage`: shows the records and bytes that flows have stored.

use std::collections::BTreeMap;

use clap::Args;
use tenure_api::views::{AmountView, UsageView};

use super::{
    client::Client,
    failure::{Failure, error},
    format::Format,
    show,
};

pub(super) const EXAMPLES: &str = "\
Examples:
  tenure usage --label customer=acme     one customer's usage on each day of this month
  tenure usage --by customer --since 7d  the usage of each customer
  tenure usage --by flow --from 2027-01-01 --to 2027-01-31

The exit code is 1 if the usage of some flows is unknown.";

/// The arguments of `tenure usage`.
#[derive(Args)]
pub(super) struct Usage {
    /// Include only the flows with this label. If repeated, a flow must have all of the labels.
    #[arg(long = "label", short = 'l', value_name = "K=V")]
    labels: Vec<String>,
    /// Start with the day that was this long ago, such as 7d.
    #[arg(long, value_name = "DURATION", conflicts_with = "from")]
    since: Option<String>,
    /// The first day, in UTC [default: the first day of the month].
    #[arg(long, value_name = "DATE")]
    from: Option<String>,
    /// The last day, which is included [default: today].
    #[arg(long, value_name = "DATE")]
    to: Option<String>,
    /// The rows of the table: `day`, `flow`, or the key of a label.
    #[arg(long, default_value = "day", value_name = "KEY")]
    by: String,
}

impl Usage {
    pub(super) async fn run(&self, client: &Client) -> Result<(), Failure> {
        let labels = Some(self.labels.join(",")).filter(|labels| !labels.is_empty());
        let query = [("label", &labels), ("since", &self.since), ("from", &self.from), ("to", &self.to)];
        let query = Vec::from_iter(query.into_iter().filter_map(|(name, value)| Some((name, value.clone()?))));
        let usage: UsageView = client.get(&["v1", "usage"], &query).await?;
        match client.format {
            Format::Table => self.print(&usage)?,
            format => show::json(format, &usage)?,
        }
        for sink in &usage.unread {
            let (flows, first) = (show::count(sink.flows.len(), "flow"), sink.flows.first().map_or("", String::as_str));
            error(&format!("the usage of {flows} such as {first} is unknown: {}", sink.error));
        }
        if usage.unread.is_empty() { Ok(()) } else { Err(Failure::Reported(1)) }
    }

    fn print(&self, usage: &UsageView) -> Result<(), Failure> {
        let mut rows = BTreeMap::<&str, AmountView>::new();
        if self.by == "day" {
            rows.extend(usage.days.iter().map(|it| (it.day.as_str(), it.amount)));
        }
        for flow in usage.flows.iter().filter(|_| self.by != "day") {
            let key = match &flow.labels {
                _ if self.by == "flow" => &flow.flow,
                Some(labels) => labels.get(&self.by).map_or("(none)", String::as_str),
                None => "(removed flows)",
            };
            let sum = rows.entry(key).or_default();
            *sum = AmountView { records: sum.records + flow.amount.records, bytes: sum.bytes + flow.amount.bytes };
        }
        let mut table = show::table(&[&self.by.to_uppercase(), "RECORDS", "BYTES"]);
        let period = format!("{} to {}", usage.from, usage.to);
        for (key, AmountView { records, bytes }) in rows.into_iter().chain([(period.as_str(), usage.total)]) {
            table.add_row(vec![key.to_owned(), records.to_string(), bytes.to_string()]);
        }
        show::print(&table)
    }
}

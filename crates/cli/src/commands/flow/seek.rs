//! `tenure flow seek`: changes the position from which a flow reads its feed.

use serde_json::json;
use tenure_api::views::SeekView;

use crate::commands::{
    client::Client,
    confirm::Confirm,
    failure::{Failure, note},
    format::Format,
    note::Note,
    show,
};

/// The arguments of `tenure flow seek`.
#[derive(clap::Args)]
pub(in crate::commands) struct Seek {
    /// The ID of the flow.
    id: String,
    /// The new position. The flow continues with the record after it. Use the format that
    /// `tenure flow history --output json` shows. A flow with `position.session` needs a JSON array of the session and
    /// the position. For a `nats` source, give a stream sequence number. For a `kafka` source, give the next offset of
    /// each partition, as in `0:1207,1:88`. Both sources also accept `earliest` and `latest`.
    #[arg(allow_negative_numbers = true)]
    position: String,
    /// Accept a position whose type differs from that of the stored position, such as a date in place of a number. Use
    /// this option if the feed's positions have changed their type.
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    note: Note,
    #[command(flatten)]
    confirm: Confirm,
}

impl Seek {
    pub(super) async fn run(&self, client: &Client) -> Result<(), Failure> {
        let (client, will_ask) = (&self.note.attach(client), self.confirm.will_ask());
        let mut seek = self.send(client, will_ask).await?;
        seek.warnings.iter().for_each(|warning| note(warning));
        if will_ask {
            self.confirm.ask(&format!("Move {} {}?", seek.flow, movement(&seek)))?;
            let preview = std::mem::replace(&mut seek, self.send(client, false).await?);
            // A seek that was forward becomes a rewind if the flow has passed the position in the meantime.
            seek.warnings.iter().filter(|it| !preview.warnings.contains(it)).for_each(|warning| note(warning));
        }
        if let Some(previous) = seek.previous.as_ref().filter(|_| !seek.is_previous_exact) {
            note(&format!(
                "{previous} is the last position that the flow's node has reported, and the sink may have committed a \
                 later one; check `tenure flow history {}` before you undo the seek",
                seek.flow
            ));
        }
        if client.format != Format::Table {
            return show::json(client.format, &seek);
        }
        let (id, movement) = (&seek.flow, movement(&seek));
        show::line(match seek.waits_for_resume {
            true => format!("{id} moves {movement} when it is resumed; run `tenure flow resume {id}`"),
            false => format!("{id} is restarting, and moves {movement}"),
        })
    }

    async fn send(&self, client: &Client, dry_run: bool) -> Result<SeekView, Failure> {
        let body = json!({ "position": self.position, "force": self.force, "dry_run": dry_run });
        client.post(&["v1", "flows", &self.id, "seek"], Some(&body)).await
    }
}

fn movement(seek: &SeekView) -> String {
    let direction = match seek.direction.as_str() {
        "rewind" => "back ",
        "forward" => "forward ",
        _ => "",
    };
    let from = seek.previous.as_ref().map(|previous| format!("from position {previous} ")).unwrap_or_default();
    format!("{direction}{from}to position {}", seek.position)
}

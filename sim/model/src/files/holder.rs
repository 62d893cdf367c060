//! The requests of one holder, in the order in which the `s3` sink sends them.

use tenure_document::token::{Holder, Token};
use tenure_flow_rules::files::{CommitCheck, FileClaim, FileCommit, RejectedPart, StagedFile};

use super::{FileModel, FileProtocol, FileWorld, StateWrite};

/// What a holder does next. A `FileCommit` is the state as the holder knows it.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(super) enum HolderStage {
    /// Reads the state.
    Starting,
    /// Publishes the file of the state that the claim replaces.
    Recovering(StateWrite),
    Claiming(StateWrite),
    /// Lists the files.
    Adopting(FileCommit),
    /// Stores the next batch's rejected record, and stages its file.
    Holding(FileCommit),
    Committing(StateWrite),
    /// Reads the state after a commit that did not report success.
    Checking(StateWrite),
    /// Publishes the file of the second state, which the holder has found or written.
    Publishing(FileCommit, FileCommit),
    Stopped,
}

use HolderStage::*;

impl FileModel {
    /// Performs a holder's next request, and returns its next stage. Returns `None` if it has nothing to do.
    pub(super) fn request(self, world: &mut FileWorld, holder: usize) -> Option<HolderStage> {
        let token = Token::first(1, holder as u64 + 1);
        let claim = FileClaim { token, holder: Holder(holder as u128), origin: 0, about: Some(""), carried: &[] };
        let claim_state = |stored: Option<FileCommit>, base: Option<&FileCommit>| {
            let Ok(new) = claim.after(base, 0) else { return Stopped };
            let has_file = stored.as_ref().is_some_and(|stored| stored.staged.is_some());
            if has_file { Recovering((stored, new)) } else { Claiming((stored, new)) }
        };
        Some(match world.stages[holder].clone() {
            Stopped => return None,
            Starting => claim_state(world.state.clone(), world.state.as_ref()),
            Recovering(write) => {
                if self.protocol != FileProtocol::ClaimWithoutPublishing {
                    self.publish(world, write.0.as_ref()?);
                }
                Claiming(write)
            }
            Claiming(write) if !self.write_state(world, &write) => Starting,
            Claiming((_, state)) if state.is_adopting => Adopting(state),
            Claiming((_, state)) => claimed(world, state),
            Adopting(state) => match world.last_footer(state.file) {
                Some(last) if self.protocol != FileProtocol::NoAdoption => {
                    let adopted = state.adopt(last);
                    claim_state(Some(state), Some(&adopted))
                }
                _ => claimed(world, state),
            },
            Holding(held) => self.begin_batch(world, holder, held)?,
            Committing(write) if self.write_state(world, &write) => Publishing(write.1.clone(), write.1),
            Committing(write) => Checking(write),
            Checking((held, new)) => {
                let found = world.state.clone()?;
                match new.check(held.as_ref()?, &found) {
                    CommitCheck::Committed => Publishing(new, found),
                    CommitCheck::Unchanged => Committing((Some(found), new)),
                    CommitCheck::Fenced(_) => Stopped,
                }
            }
            Publishing(held, found) => {
                self.publish(world, &found);
                world.confirmed = world.confirmed.max(held.seq);
                Holding(held)
            }
        })
    }

    fn begin_batch(self, world: &mut FileWorld, holder: usize, held: FileCommit) -> Option<HolderStage> {
        let row = held.position.as_ref().map_or(0, |position| position.parse().expect("a number")) + 1;
        if row > self.records {
            return None;
        }
        let mut new = held.next_batch(Some(&row.to_string()), true, holder as u64 + 1, 0);
        new.rejected += 1;
        let part = RejectedPart { records: held.rejected..new.rejected, revision: new.revision(), token: new.token };
        world.parts.insert((holder, part.revision), part);
        let upload = format!("{holder}.{row}");
        world.staged.insert(upload.clone(), (new.clone(), Some(row)));
        new.staged = Some(Box::new(StagedFile { upload, ..StagedFile::default() }));
        if self.protocol == FileProtocol::PublishingFirst {
            self.publish(world, &new);
        }
        Some(Committing((Some(held), new)))
    }
}

fn claimed(world: &mut FileWorld, state: FileCommit) -> HolderStage {
    world.claimed = world.claimed.max(Some(state.token));
    Holding(state)
}

//! A model of a flow whose batches are files in an object store. The decisions come from [`tenure_flow_rules::files`].
//!
//! Several holders run at the same time, and each can freeze between any two requests. A commit can arrive late or
//! twice, and its response can be lost. A loader removes files at any time. Each batch has one row and one rejected
//! record. The bucket may begin with the files of format version 1.
//!
//! The model verifies these properties:
//!
//! - The files and the loader together have each confirmed row, and no row twice.
//! - After a claim, no row with a lower fencing token appears.
//! - Exactly the committed batches contribute rejected records.
//!
//! Its tests also show that a property is violated if any rule is removed.

mod holder;

use std::{collections::BTreeMap, fmt};

use stateright::{Model, Property};
use tenure_document::token::{Holder, Token};
use tenure_flow_rules::files::{FileClaim, FileCommit, FileFormat, RejectedPart};

use self::holder::HolderStage;
use crate::explore::Story;

/// The property that a reader sees the feed's records once and in order.
pub const EACH_ROW_ONCE: &str = "the files and the loader have each confirmed row, and no row twice";
/// The property that a claim stops all former holders.
pub const NO_ROW_AFTER_A_CLAIM: &str = "no row with a lower token appears after a claim";

/// The protocol, or the protocol with one rule removed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FileProtocol {
    /// All rules apply.
    Complete,
    /// The store ignores `If-Match`.
    IgnoredCondition,
    /// A claim does not publish the file that the state names.
    ClaimWithoutPublishing,
    /// A holder publishes its file before the commit.
    PublishingFirst,
    /// An upload can be completed twice, like a copy of a hidden object.
    RepeatablePublishing,
    /// A claim trusts a state of version 1, and ignores the later files.
    NoAdoption,
}

/// A protocol, and the size of the system that runs it.
#[derive(Clone, Copy, Debug)]
pub struct FileModel {
    /// The rules that apply.
    pub protocol: FileProtocol,
    /// The number of holders. Each has a higher token than the one before it.
    pub holders: usize,
    /// The number of records in the feed.
    pub records: u64,
    /// Whether the bucket begins with the first record in format version 1.
    pub is_upgrade: bool,
}

/// A file's footer, and its row unless it is the file of a claim in version 1.
type StoredFile = (FileCommit, Option<u64>);
/// A conditional write of the state: the expected state and the new one. Two versions never have the same content.
type StateWrite = (Option<FileCommit>, FileCommit);

/// The state of the store, the loader and the holders.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub struct FileWorld {
    state: Option<FileCommit>,
    files: BTreeMap<u64, StoredFile>,
    /// The multipart uploads, by their ID.
    staged: BTreeMap<String, StoredFile>,
    /// The files that the loader has removed.
    loaded: Vec<StoredFile>,
    /// The objects with rejected records, by holder and revision.
    parts: BTreeMap<(usize, u64), RejectedPart>,
    stages: Vec<HolderStage>,
    /// For each holder, a commit that timed out and may still arrive.
    delayed: Vec<Option<StateWrite>>,
    /// The highest record that a holder has reported as committed.
    confirmed: u64,
    /// The highest token whose claim has succeeded.
    claimed: Option<Token>,
    has_late_row: bool,
}

/// One step of the loader, or of the holder with the given index.
#[derive(Clone, Copy, PartialEq, Debug)]
pub enum FileStep {
    /// The holder completes its next request.
    Request(usize),
    /// The holder's write of the state times out.
    Timeout(usize),
    /// The commit that timed out reaches the store.
    Arrival(usize),
    /// The holder refreshes the state, but does not receive the response.
    Refresh(usize),
    /// The loader removes the oldest file of version 2 that has rows.
    Load,
}

impl fmt::Display for FileStep {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            FileStep::Request(holder) => write!(f, "holder {holder} completes a request"),
            FileStep::Timeout(holder) => write!(f, "a write of holder {holder} times out"),
            FileStep::Arrival(holder) => write!(f, "the delayed commit of holder {holder} arrives"),
            FileStep::Refresh(holder) => write!(f, "holder {holder} refreshes the state"),
            FileStep::Load => write!(f, "the loader removes a file"),
        }
    }
}

/// The requests that the store serves.
impl FileModel {
    /// Returns false if the condition does not hold.
    fn write_state(self, world: &mut FileWorld, (expected, new): &StateWrite) -> bool {
        let is_written = self.protocol == FileProtocol::IgnoredCondition || world.state == *expected;
        if is_written {
            world.state = Some(new.clone());
        }
        is_written
    }

    /// Completes the upload that `state` names, if it still exists.
    fn publish(self, world: &mut FileWorld, state: &FileCommit) {
        let Some(upload) = state.staged.as_ref().map(|file| &file.upload) else { return };
        let Some(file) = world.staged.remove(upload) else { return };
        if self.protocol == FileProtocol::RepeatablePublishing {
            world.staged.insert(upload.clone(), file.clone());
        }
        world.show(file);
    }
}

impl FileWorld {
    /// Returns the files of a claim and of a batch in version 1. The state object is a copy of the first footer.
    fn of_version_1() -> FileWorld {
        let token = Token::first(1, 0);
        let claim = FileClaim { token, holder: Holder(u128::MAX), origin: 0, about: Some(""), carried: &[] };
        let mut state = claim.after(None, 0).expect("the first claim succeeds");
        (state.version, state.file, state.is_adopting) = (FileFormat::FenceInFiles, 1, false);
        let mut batch = state.next_batch(Some("1"), true, u64::MAX, 0);
        batch.rejected = 1;
        FileWorld {
            parts: [(
                (usize::MAX, batch.revision()),
                RejectedPart { records: 0..1, revision: batch.revision(), token },
            )]
            .into(),
            files: [(1, (state.clone(), None)), (2, (batch, Some(1)))].into(),
            state: Some(state),
            confirmed: 1,
            ..FileWorld::default()
        }
    }

    fn show(&mut self, file: StoredFile) {
        self.has_late_row |= file.1.is_some() && Some(file.0.token) < self.claimed;
        self.files.insert(file.0.file, file);
    }

    fn last_footer(&self, after: u64) -> Option<FileCommit> {
        self.files.range(after + 1..).next_back().map(|(_, (footer, _))| footer.clone())
    }

    /// Returns the flow's state as a reader determines it.
    fn newest(&self) -> Option<FileCommit> {
        match &self.state {
            Some(state) if state.version == FileFormat::FenceInState && !state.is_adopting => Some(state.clone()),
            state => self.last_footer(state.as_ref().map_or(0, |state| state.file)).or_else(|| state.clone()),
        }
    }

    /// Returns the rows that have ever been visible, in order.
    fn rows(&self) -> Vec<(u64, &FileCommit)> {
        let files = self.loaded.iter().chain(self.files.values());
        let mut rows = Vec::from_iter(files.filter_map(|(footer, row)| Some(((*row)?, footer))));
        rows.sort_by_key(|(row, _)| *row);
        rows
    }

    fn has_rejected_records_of_committed_batches(&self) -> bool {
        let all = Vec::from_iter(self.parts.values().cloned());
        let parts = self.newest().map(|newest| newest.committed_parts(all)).unwrap_or_default();
        let waiting = self.state.as_ref().and_then(|state| self.staged.get(&state.staged.as_ref()?.upload));
        let batches = self.rows().into_iter().map(|(_, footer)| footer).chain(waiting.map(|(footer, _)| footer));
        parts.iter().map(|it| (it.revision, it.token)).eq(batches.map(|it| (it.revision(), it.token)))
    }
}

impl Story for FileModel {}

impl Model for FileModel {
    type State = FileWorld;
    type Action = FileStep;

    fn init_states(&self) -> Vec<FileWorld> {
        let (stages, delayed) = (vec![HolderStage::Starting; self.holders], vec![None; self.holders]);
        let bucket = if self.is_upgrade { FileWorld::of_version_1() } else { FileWorld::default() };
        vec![FileWorld { stages, delayed, ..bucket }]
    }

    fn actions(&self, _: &FileWorld, steps: &mut Vec<FileStep>) {
        let kinds = [FileStep::Request, FileStep::Timeout, FileStep::Arrival, FileStep::Refresh];
        steps.extend((0..self.holders).flat_map(|holder| kinds.map(|kind| kind(holder))).chain([FileStep::Load]));
    }

    fn next_state(&self, before: &FileWorld, step: FileStep) -> Option<FileWorld> {
        let mut world;
        match step {
            FileStep::Request(holder) => {
                world = before.clone();
                world.stages[holder] = self.request(&mut world, holder)?;
            }
            FileStep::Timeout(holder) => {
                let HolderStage::Committing(write) = &before.stages[holder] else { return None };
                world = before.clone();
                world.delayed[holder] = Some(write.clone());
                world.stages[holder] = HolderStage::Checking(write.clone());
            }
            FileStep::Arrival(holder) => {
                let write = before.delayed[holder].as_ref()?;
                world = before.clone();
                world.delayed[holder] = None;
                self.write_state(&mut world, write);
            }
            FileStep::Refresh(holder) => {
                let HolderStage::Holding(held) = &before.stages[holder] else { return None };
                held.staged.as_ref()?;
                world = before.clone();
                self.write_state(&mut world, &(Some(held.clone()), held.published()));
            }
            FileStep::Load => {
                let is_loadable =
                    |(footer, row): &&StoredFile| row.is_some() && footer.version == FileFormat::FenceInState;
                let number = before.files.values().find(is_loadable)?.0.file;
                world = before.clone();
                world.loaded.extend(world.files.remove(&number));
            }
        }
        Some(world)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(EACH_ROW_ONCE, |_, world: &FileWorld| {
                let rows = world.rows();
                rows.len() as u64 >= world.confirmed && rows.iter().map(|(row, _)| *row).eq(1..=rows.len() as u64)
            }),
            Property::always(NO_ROW_AFTER_A_CLAIM, |_, world: &FileWorld| !world.has_late_row),
            Property::always("exactly the committed batches have rejected records", |_, world: &FileWorld| {
                world.has_rejected_records_of_committed_batches()
            }),
            Property::sometimes(
                "two holders store rows, one is fenced, and a file is loaded",
                |_, world: &FileWorld| {
                    world.rows().windows(2).any(|pair| pair[0].1.token != pair[1].1.token)
                        && world.stages.contains(&HolderStage::Stopped)
                        && !world.loaded.is_empty()
                },
            ),
        ]
    }
}

//! A simulated disk with a volatile write cache. It holds a server's log and all of its other files.
//!
//! Reads see earlier writes immediately. On a power loss, unsynced writes are lost or torn: any of their sectors may
//! have reached the disk, in any order. Likewise, any of the unsynced directory changes may survive. Each directory
//! change is atomic, so a renamed file has exactly one of its two names.
//!
//! A failed sync of a file or of the directory drops some of the unsynced changes, and the next sync neither writes
//! them nor reports the loss. If a process is only killed, everything that it wrote is kept.

use std::{collections::BTreeMap, io, path::Path, sync::Arc, time::Duration};

use parking_lot::{Mutex, MutexGuard};
use tenure_store_embedded::{BackendError, DirLock, FileHandle, Filesystem, LogBackend, StorageBackend};

use crate::{clock::Pulse, dice::Dice};

const SECTOR: usize = 512;
/// `EIO`.
const INPUT_OUTPUT_ERROR: i32 = 5;

/// The disk of one server, which the server's successive processes share.
#[derive(Clone, Debug)]
pub(crate) struct Platter(Arc<Mutex<Bits>>);

#[derive(Debug)]
struct Bits {
    dice: Dice,
    files: BTreeMap<u64, File>,
    next_file: u64,
    names: BTreeMap<String, u64>,
    durable_names: BTreeMap<String, u64>,
    /// The directory changes since the directory was last synced.
    renames: Vec<Renaming>,
    /// The number of the process that may use the disk. The handles of earlier processes return errors.
    process: u64,
    pulse: Pulse,
    taken: bool,
    /// A number that increases each time the disk is replaced by an empty one.
    generation: u64,
    full: bool,
    fail_next_sync: Option<Target>,
    fail_next_write: Option<Target>,
    /// Whether a sync has failed during this process. If so, reads may return data that is not durable.
    cache_lies: bool,
    /// The name of the first fault that made an operation of this process fail.
    trouble: Option<&'static str>,
    /// Whether a write or sync of the log has failed during this process.
    log_failed: bool,
    /// The number of writes and syncs after the log failed. It must be zero.
    used_after_failure: u64,
    /// How often each failure or event has occurred, across all processes.
    seen: BTreeMap<&'static str, u64>,
    /// The number of operations that remain before the power is cut.
    power_left: Option<u64>,
    power_lost: bool,
    slow: bool,
}

/// One atomic change of the directory. Each pair is a name and its new file, or `None` if the name is removed.
type Renaming = Vec<(String, Option<u64>)>;

#[derive(Debug, Default)]
struct File {
    durable: Vec<u8>,
    current: Vec<u8>,
    unsynced: Vec<Unsynced>,
    was_read: bool,
}

#[derive(Debug)]
enum Unsynced {
    Len(usize),
    Bytes(usize, Vec<u8>),
}

/// Selects which write or sync fails next. Most operations are on the log, so without this choice other files would
/// rarely fail.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Target {
    Anything,
    /// Only operations on snapshots, the identity file or the directory.
    NotTheLog,
}

impl Target {
    /// Returns whether the pending failure applies to this operation. If so, clears the failure so that it occurs once.
    fn takes(next: &mut Option<Target>, is_log: bool) -> bool {
        next.take_if(|target| *target == Target::Anything || !is_log).is_some()
    }
}

/// The log failure, if any, and the later disk use of a process that has just ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Autopsy {
    pub(crate) log_failed: bool,
    pub(crate) used_after_failure: u64,
}

fn lay(image: &mut Vec<u8>, at: usize, bytes: &[u8]) {
    if image.len() < at + bytes.len() {
        image.resize(at + bytes.len(), 0);
    }
    image[at..at + bytes.len()].copy_from_slice(bytes);
}

impl File {
    fn sync(&mut self) {
        for write in std::mem::take(&mut self.unsynced) {
            match write {
                Unsynced::Len(len) => self.durable.resize(len, 0),
                Unsynced::Bytes(at, bytes) => lay(&mut self.durable, at, &bytes),
            }
        }
    }

    fn lose_power(&mut self, dice: &mut Dice) {
        for write in std::mem::take(&mut self.unsynced) {
            match write {
                Unsynced::Len(len) if dice.chance(50) => self.durable.resize(len, 0),
                Unsynced::Len(_) => {}
                Unsynced::Bytes(at, bytes) => {
                    for (n, sector) in bytes.chunks(SECTOR).enumerate() {
                        if dice.chance(50) {
                            lay(&mut self.durable, at + n * SECTOR, sector);
                        }
                    }
                }
            }
        }
        self.current = self.durable.clone();
    }
}

impl Platter {
    pub(crate) fn new(dice: Dice) -> Platter {
        let bits = Bits {
            dice,
            files: BTreeMap::new(),
            next_file: 1,
            names: BTreeMap::new(),
            durable_names: BTreeMap::new(),
            renames: Vec::new(),
            process: 0,
            pulse: Pulse::default(),
            taken: false,
            generation: 1,
            full: false,
            fail_next_sync: None,
            fail_next_write: None,
            cache_lies: false,
            trouble: None,
            log_failed: false,
            used_after_failure: 0,
            seen: BTreeMap::new(),
            power_left: None,
            power_lost: false,
            slow: false,
        };
        Platter(Arc::new(Mutex::new(bits)))
    }

    fn bits(&self) -> MutexGuard<'_, Bits> {
        self.0.lock()
    }

    /// Gives a new process exclusive use of the disk.
    pub(crate) fn attach(&self, pulse: Pulse) -> Attached {
        let mut bits = self.bits();
        bits.process += 1;
        bits.taken = false;
        bits.power_lost = false;
        (bits.cache_lies, bits.trouble, bits.log_failed) = (false, None, false);
        bits.used_after_failure = 0;
        bits.pulse = pulse;
        Attached { platter: self.clone(), process: bits.process }
    }

    /// Detaches a process that has ended. Its unsynced writes are kept for the next process, unless the power was lost
    /// or a sync has failed.
    pub(crate) fn detach(&self, power_lost: bool) -> Autopsy {
        let bits = &mut *self.bits();
        bits.process += 1;
        bits.power_left = None;
        (bits.fail_next_sync, bits.fail_next_write) = (None, None);
        let autopsy = Autopsy { log_failed: bits.log_failed, used_after_failure: bits.used_after_failure };
        // After a failed sync, the cache differs from the durable data. Drop it so that the next process sees the loss.
        if power_lost || bits.power_lost || bits.cache_lies {
            bits.lose_power();
        }
        autopsy
    }

    pub(crate) fn generation(&self) -> u64 {
        self.bits().generation
    }

    /// Replaces the disk with an empty one.
    pub(crate) fn replace(&self) {
        let mut bits = self.bits();
        bits.files.clear();
        bits.names.clear();
        bits.durable_names.clear();
        bits.renames.clear();
        bits.generation += 1;
    }

    /// Flips one bit in a non-zero byte of a file, often in a value that a client wrote. Returns the file's name.
    pub(crate) fn flip_a_bit(&self) -> Option<String> {
        let bits = &mut *self.bits();
        let named: Vec<(String, u64)> = bits.names.iter().map(|(name, id)| (name.clone(), *id)).collect();
        let roll = bits.dice.below(named.len() as u64) as usize;
        let (name, id) = named.get(roll)?.clone();
        let file = bits.files.get_mut(&id)?;
        let written: Vec<usize> = (0..file.current.len()).filter(|at| file.current[*at] != 0).collect();
        // Every client value contains `#`. Prefer those bytes, because much of the other data is never read again.
        let values: Vec<usize> = written.iter().filter(|at| file.current[**at] == b'#').copied().collect();
        let places = if bits.dice.chance(60) && !values.is_empty() { values } else { written };
        let at = *places.get(bits.dice.below(places.len() as u64) as usize)?;
        let bit = 1 << bits.dice.below(8);
        file.current[at] ^= bit;
        if let Some(byte) = file.durable.get_mut(at) {
            *byte ^= bit;
        }
        Some(name)
    }

    pub(crate) fn fill_up(&self, full: bool) {
        self.bits().full = full;
    }

    pub(crate) fn slow_down(&self, slow: bool) {
        self.bits().slow = slow;
    }

    pub(crate) fn fail_next_sync(&self, of: Target) {
        self.bits().fail_next_sync = Some(of);
    }

    pub(crate) fn fail_next_write(&self, of: Target) {
        self.bits().fail_next_write = Some(of);
    }

    /// Returns the name of the first fault that made an operation of the current or most recent process fail.
    pub(crate) fn trouble(&self) -> Option<&'static str> {
        self.bits().trouble
    }

    /// Returns how often each failure or event has occurred.
    pub(crate) fn seen(&self) -> BTreeMap<&'static str, u64> {
        self.bits().seen.clone()
    }

    pub(crate) fn cut_power_after(&self, operations: u64) {
        self.bits().power_left = Some(operations);
    }

    pub(crate) fn calm(&self) {
        let mut bits = self.bits();
        (bits.full, bits.slow, bits.power_left) = (false, false, None);
        (bits.fail_next_sync, bits.fail_next_write) = (None, None);
    }

    /// Returns whether the power was cut in the middle of an operation.
    pub(crate) fn has_lost_power(&self) -> bool {
        self.bits().power_lost
    }
}

impl Bits {
    fn lose_power(&mut self) {
        self.keep_some_names();
        self.names = self.durable_names.clone();
        for file in self.files.values_mut() {
            file.lose_power(&mut self.dice);
        }
        let named: Vec<u64> = self.names.values().copied().collect();
        self.files.retain(|id, _| named.contains(id));
        self.power_lost = false;
    }

    /// Makes a random subset of the unsynced directory changes durable. File systems do not guarantee their order. Half
    /// of the time, the order is preserved anyway, as in a journaling file system.
    fn keep_some_names(&mut self) {
        let renames = std::mem::take(&mut self.renames);
        let (in_order, first) = (self.dice.chance(50), self.dice.below(renames.len() as u64 + 1) as usize);
        for (n, renaming) in renames.into_iter().enumerate() {
            if if in_order { n < first } else { self.dice.chance(50) } {
                set_names(&mut self.durable_names, &renaming);
            }
        }
    }

    fn count(&mut self, what: &'static str) {
        *self.seen.entry(what).or_default() += 1;
    }

    /// Records that the named fault made an operation of this process fail, and returns the I/O error.
    fn fail(&mut self, what: &'static str) -> io::Error {
        self.count(what);
        self.trouble.get_or_insert(what);
        io::Error::from_raw_os_error(INPUT_OUTPUT_ERROR)
    }

    /// Applies the pending faults to a write. Call this before every operation that writes.
    fn write(&mut self, process: u64, needs_space: bool, is_log: bool) -> io::Result<()> {
        self.operate(process)?;
        if Target::takes(&mut self.fail_next_write, is_log) {
            self.count(if is_log { "writes of the log that failed" } else { "writes beside the log that failed" });
            return Err(self.fail("WriteFails"));
        }
        if needs_space && self.full {
            drop(self.fail("DiskFull"));
            return Err(io::ErrorKind::StorageFull.into());
        }
        Ok(())
    }

    /// Creates an empty file with this name, and returns its ID.
    fn create(&mut self, name: String) -> u64 {
        let id = self.next_file;
        self.next_file += 1;
        self.files.insert(id, File::default());
        self.rename(vec![(name, Some(id))]);
        id
    }

    /// Counts an operation, and cuts the power if that is due. Call this before every operation that changes the disk.
    fn operate(&mut self, process: u64) -> io::Result<()> {
        self.check(process)?;
        if self.log_failed {
            self.used_after_failure += 1;
        }
        match &mut self.power_left {
            Some(0) => {
                self.power_left = None;
                self.power_lost = true;
                self.pulse.stop();
                return self.check(process);
            }
            Some(left) => *left -= 1,
            None => {}
        }
        Ok(())
    }

    fn check(&self, process: u64) -> io::Result<()> {
        if self.process != process || self.power_lost || self.pulse.is_over() {
            return Err(io::Error::other("the power is off"));
        }
        Ok(())
    }

    fn rename(&mut self, renaming: Renaming) {
        set_names(&mut self.names, &renaming);
        self.renames.push(renaming);
    }
}

fn set_names(names: &mut BTreeMap<String, u64>, renaming: &Renaming) {
    for (name, file) in renaming {
        match file {
            Some(id) => drop(names.insert(name.clone(), *id)),
            None => drop(names.remove(name)),
        }
    }
}

fn name(path: &Path) -> String {
    path.file_name().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default()
}

/// The disk as one process sees it. There is one directory.
#[derive(Clone, Debug)]
pub(crate) struct Attached {
    platter: Platter,
    process: u64,
}

/// An open file.
#[derive(Clone, Debug)]
struct Open {
    on: Attached,
    id: u64,
    is_log: bool,
}

#[derive(Debug)]
struct Lock(Attached);

impl DirLock for Lock {}

impl Drop for Lock {
    fn drop(&mut self) {
        let mut bits = self.0.platter.bits();
        if bits.process == self.0.process {
            bits.taken = false;
        }
    }
}

impl Attached {
    /// Returns a log backend on this disk. The log's directory entry needs a sync like that of any other file.
    pub(crate) fn log_backend(&self) -> LogBackend {
        let (on, platter) = (self.clone(), self.platter.clone());
        let open = move |path: &Path| -> io::Result<Box<dyn StorageBackend>> {
            let id = {
                let bits = &mut *on.platter.bits();
                bits.check(on.process)?;
                match bits.names.get(&name(path)) {
                    Some(id) => *id,
                    None => {
                        bits.write(on.process, true, true)?;
                        bits.create(name(path))
                    }
                }
            };
            Ok(Box::new(Open { on: on.clone(), id, is_log: true }))
        };
        LogBackend::new(open).with_delay(move || {
            let bits = &mut *platter.bits();
            let ms = if bits.slow { bits.dice.between(50, 900) } else { bits.dice.between(1, 5) };
            Duration::from_millis(ms)
        })
    }

    fn open_file(&self, id: u64) -> Arc<dyn FileHandle> {
        Arc::new(Open { on: self.clone(), id, is_log: false })
    }
}

impl Filesystem for Attached {
    fn lock_dir(&self, _dir: &Path) -> io::Result<Option<Box<dyn DirLock>>> {
        let mut bits = self.platter.bits();
        bits.check(self.process)?;
        if std::mem::replace(&mut bits.taken, true) {
            return Ok(None);
        }
        Ok(Some(Box::new(Lock(self.clone()))))
    }

    fn file_names(&self, _dir: &Path) -> io::Result<Vec<String>> {
        let bits = self.platter.bits();
        bits.check(self.process)?;
        Ok(bits.names.keys().cloned().collect())
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn FileHandle>> {
        let bits = self.platter.bits();
        bits.check(self.process)?;
        let id = *bits.names.get(&name(path)).ok_or(io::ErrorKind::NotFound)?;
        drop(bits);
        Ok(self.open_file(id))
    }

    fn create(&self, path: &Path) -> io::Result<Arc<dyn FileHandle>> {
        let bits = &mut *self.platter.bits();
        bits.write(self.process, true, false)?;
        let id = bits.create(name(path));
        Ok(self.open_file(id))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let bits = &mut *self.platter.bits();
        bits.write(self.process, false, false)?;
        let (from, to) = (name(from), name(to));
        let id = *bits.names.get(&from).ok_or(io::ErrorKind::NotFound)?;
        // A server reads a snapshot before the final rename only if it received the snapshot from another server.
        if to.starts_with("snapshot-") && bits.files.get(&id).is_some_and(|file| file.was_read) {
            bits.count("snapshots installed");
        }
        // A rename is atomic: one directory change adds the new name and removes the old one.
        bits.rename(vec![(to, Some(id)), (from, None)]);
        Ok(())
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        let bits = &mut *self.platter.bits();
        bits.write(self.process, false, false)?;
        if !bits.names.contains_key(&name(path)) {
            return Err(io::ErrorKind::NotFound.into());
        }
        bits.rename(vec![(name(path), None)]);
        Ok(())
    }

    fn sync_dir(&self, _dir: &Path) -> io::Result<()> {
        let bits = &mut *self.platter.bits();
        bits.operate(self.process)?;
        if Target::takes(&mut bits.fail_next_sync, false) {
            bits.cache_lies = true;
            bits.keep_some_names();
            bits.count("syncs of names that failed");
            return Err(bits.fail("SyncFails"));
        }
        for renaming in std::mem::take(&mut bits.renames) {
            set_names(&mut bits.durable_names, &renaming);
        }
        Ok(())
    }
}

impl Open {
    fn with<T>(&self, work: impl FnOnce(&mut File) -> io::Result<T>) -> io::Result<T> {
        let bits = &mut *self.on.platter.bits();
        bits.check(self.on.process)?;
        work(bits.files.get_mut(&self.id).ok_or(io::ErrorKind::NotFound)?)
    }

    fn change(&self, needs_space: bool, work: impl FnOnce(&mut File)) -> io::Result<()> {
        let bits = &mut *self.on.platter.bits();
        let written = bits.write(self.on.process, needs_space, self.is_log);
        // If the process died before or during the operation, the error does not count as a failure of the log.
        if written.is_err() && bits.check(self.on.process).is_ok() {
            bits.log_failed |= self.is_log;
        }
        written?;
        work(bits.files.get_mut(&self.id).ok_or(io::ErrorKind::NotFound)?);
        Ok(())
    }

    fn set_size(&self, len: u64) -> io::Result<()> {
        self.change(true, |file| {
            file.current.resize(len as usize, 0);
            file.unsynced.push(Unsynced::Len(len as usize));
        })
    }
}

impl FileHandle for Open {
    fn size(&self) -> io::Result<u64> {
        self.with(|file| Ok(file.current.len() as u64))
    }

    fn read_at(&self, out: &mut [u8], at: u64) -> io::Result<()> {
        let at = at as usize;
        self.with(|file| {
            let bytes = file.current.get(at..at + out.len()).ok_or(io::ErrorKind::UnexpectedEof)?;
            out.copy_from_slice(bytes);
            file.was_read = true;
            Ok(())
        })
    }

    fn write_at(&self, bytes: &[u8], at: u64) -> io::Result<()> {
        let at = at as usize;
        self.change(true, |file| {
            lay(&mut file.current, at, bytes);
            file.unsynced.push(Unsynced::Bytes(at, bytes.to_vec()));
        })
    }

    fn sync(&self) -> io::Result<()> {
        let bits = &mut *self.on.platter.bits();
        bits.operate(self.on.process)?;
        let fails = Target::takes(&mut bits.fail_next_sync, self.is_log);
        if fails {
            bits.count(if self.is_log { "syncs of the log that failed" } else { "syncs of other files that failed" });
        }
        let file = bits.files.get_mut(&self.id).ok_or(io::ErrorKind::NotFound)?;
        if fails {
            (bits.cache_lies, bits.log_failed) = (true, bits.log_failed | self.is_log);
            // Only some of the unsynced data becomes durable. The next sync neither writes the rest nor reports the
            // loss.
            let current = file.current.clone();
            file.lose_power(&mut bits.dice);
            file.current = current;
            return Err(bits.fail("SyncFails"));
        }
        file.sync();
        Ok(())
    }
}

impl StorageBackend for Open {
    fn len(&self) -> Result<u64, BackendError> {
        Ok(self.size()?)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        Ok(self.read_at(out, offset)?)
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        Ok(self.set_size(len)?)
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        Ok(self.sync()?)
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        Ok(self.write_at(data, offset)?)
    }
}

//! A file system that promises no more than Linux does.
//!
//! Data is durable once its file is synced; until then, a power cut keeps any subset of its sectors.
//! Names are durable once a directory is synced; until then, a prefix of the changes survives. A
//! failed sync marks its pages clean without writing them.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, LazyLock},
};

use tripod_test_support::random::Random;

use super::{Errno, Kernel, MILLISECOND, Time, log_uniform, wait, with};

const PAGE_BYTES: usize = 4096;
const SECTOR_BYTES: usize = 512;
pub(super) const ROOT: InodeId = 0;

pub(super) type InodeId = usize;
/// Shared, so that copying a disk is cheap.
type Page = Arc<[u8; PAGE_BYTES]>;
/// A directory and a name in it.
pub(super) type Name = (InodeId, String);

static ZEROS: LazyLock<Page> = LazyLock::new(|| Arc::new([0; PAGE_BYTES]));

/// A condition of a machine's disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DiskFault {
    /// Each sync takes this much longer.
    Slow(Time),
    /// No sync returns.
    Hung,
    /// No page can be allocated.
    Full,
    /// This percentage of reads, writes and syncs fails.
    Errors(usize),
}

#[derive(Clone, Default)]
struct Contents {
    len: u64,
    pages: BTreeMap<u64, Page>,
}

#[derive(Clone, Default)]
pub(super) struct Inode {
    pub(super) is_dir: bool,
    cached: Contents,
    durable: Contents,
    dirty: BTreeSet<u64>,
    /// Where the last write of anything but zeros ended. A recycled file has stale data after it.
    written_to: u64,
}

impl Inode {
    pub(super) fn len(&self) -> u64 {
        self.cached.len
    }

    pub(super) fn set_len(&mut self, len: u64) {
        let (number, offset) = locate(len);
        self.cached.len = len;
        self.cached.pages.split_off(&(number + u64::from(offset > 0)));
        if let Some(page) = self.cached.pages.get_mut(&number) {
            Arc::make_mut(page)[offset..].fill(0);
            self.dirty.insert(number);
        }
    }

    pub(super) fn read(&self, buffer: &mut [u8], offset: u64) -> usize {
        let len = buffer.len().min(self.len().saturating_sub(offset) as usize);
        for (number, start, range) in split(offset, len) {
            let page = self.cached.pages.get(&number).unwrap_or(&ZEROS);
            buffer[range.clone()].copy_from_slice(&page[start..start + range.len()]);
        }
        len
    }

    /// Returns the number of bytes written, which is lower only if the disk `is_full`.
    pub(super) fn write(&mut self, bytes: &[u8], offset: u64, is_full: bool) -> usize {
        if bytes.iter().any(|byte| *byte != 0) {
            self.written_to = offset + bytes.len() as u64;
        }
        for (number, start, range) in split(offset, bytes.len()) {
            if is_full && !self.cached.pages.contains_key(&number) {
                return range.start;
            }
            let page = self.cached.pages.entry(number).or_insert_with(|| ZEROS.clone());
            let target = start..start + range.len();
            if page[target.clone()] != bytes[range.clone()] {
                Arc::make_mut(page)[target].copy_from_slice(&bytes[range.clone()]);
            }
            self.dirty.insert(number);
            self.cached.len = self.cached.len.max(offset + range.end as u64);
        }
        bytes.len()
    }

    /// Returns whether anything was lost.
    fn lose_power(&mut self, random: &mut Random) -> bool {
        let (kept_percent, mut has_lost) = (*random.pick(&[0, 0, 10, 50, 90, 100]), false);
        for number in std::mem::take(&mut self.dirty) {
            let Some(new) = self.cached.pages.get(&number) else { continue };
            let old = self.durable.pages.entry(number).or_insert_with(|| ZEROS.clone());
            for start in (0..PAGE_BYTES).step_by(SECTOR_BYTES) {
                let sector = start..start + SECTOR_BYTES;
                if old[sector.clone()] == new[sector.clone()] {
                } else if random.chance(kept_percent) {
                    let end = number * PAGE_BYTES as u64 + sector.end as u64;
                    self.durable.len = self.durable.len.max(end.min(self.cached.len));
                    Arc::make_mut(old)[sector.clone()].copy_from_slice(&new[sector]);
                } else {
                    has_lost = true;
                }
            }
        }
        self.cached = self.durable.clone();
        has_lost
    }
}

/// Returns the page of a file offset, and the offset in it.
fn locate(offset: u64) -> (u64, usize) {
    (offset / PAGE_BYTES as u64, offset as usize % PAGE_BYTES)
}

/// Splits a buffer at `offset` by pages: each page, the offset in it, and the range of the buffer.
fn split(offset: u64, len: usize) -> impl Iterator<Item = (u64, usize, std::ops::Range<usize>)> {
    let mut done = 0;
    std::iter::from_fn(move || {
        let (number, start) = locate(offset + done as u64);
        let range = done..len.min(done + PAGE_BYTES - start);
        done = range.end;
        (!range.is_empty()).then_some((number, start, range))
    })
}

#[derive(Clone)]
pub(crate) struct Disk {
    pub(super) inodes: Vec<Inode>,
    names: BTreeMap<Name, InodeId>,
    durable_names: BTreeMap<Name, InodeId>,
    /// Atomic changes of names that are not durable yet.
    journal: Vec<Vec<(Name, Option<InodeId>)>>,
}

impl Default for Disk {
    fn default() -> Self {
        let inodes = vec![Inode { is_dir: true, ..Inode::default() }];
        Self { inodes, names: BTreeMap::new(), durable_names: BTreeMap::new(), journal: Vec::new() }
    }
}

fn apply(names: &mut BTreeMap<Name, InodeId>, changes: Vec<(Name, Option<InodeId>)>) {
    for (name, inode) in changes {
        match inode {
            Some(inode) => names.insert(name, inode),
            None => names.remove(&name),
        };
    }
}

impl Disk {
    /// Durably creates a file in the root directory.
    pub(crate) fn install(&mut self, name: &str, contents: &str) {
        let inode = self.create((ROOT, name.to_owned()), false).expect("the name is new");
        let inode = &mut self.inodes[inode];
        inode.write(contents.as_bytes(), 0, false);
        (inode.durable, inode.dirty) = (inode.cached.clone(), BTreeSet::new());
        self.commit(usize::MAX);
    }

    /// Durably removes a file or a whole directory. Returns whether it existed.
    pub(crate) fn wipe(&mut self, path: &str) -> bool {
        let Ok(name) = self.name(ROOT, path) else { return false };
        let existed = self.names.contains_key(&name);
        self.change(vec![(name, None)]);
        self.commit(usize::MAX);
        existed
    }

    pub(crate) fn exists(&self, path: &str) -> bool {
        self.find(ROOT, path).is_ok()
    }

    /// Returns the bytes of a file from the offset `at`.
    pub(crate) fn peek(&self, path: &str, at: u64) -> Option<[u8; 32]> {
        let mut bytes = [0; 32];
        self.inodes[self.find(ROOT, path).ok()?].read(&mut bytes, at);
        Some(bytes)
    }

    /// Durably overwrites the start of every file below `dir`.
    pub(crate) fn garble(&mut self, dir: &str, random: &mut Random) {
        let mut pending: Vec<_> = self.find(ROOT, dir).into_iter().collect();
        while let Some(inode) = pending.pop() {
            pending.extend(self.entries(inode).map(|(_, inode)| inode));
            // The rest of a log may be recognizable.
            let offset = if random.chance(50) { 0 } else { 16 };
            if !self.inodes[inode].cached.pages.is_empty() {
                self.inodes[inode].write(&[0xFF; 100], offset, false);
            }
        }
        self.write_back();
    }

    /// Flips a bit among the data of a log segment in `dir`. Returns the file and the offset.
    /// It prefers the last segment with a chance of `tail_percent`.
    pub(crate) fn flip_bit(
        &mut self,
        dir: &str,
        tail_percent: usize,
        random: &mut Random,
    ) -> Option<(String, u64)> {
        let files = self.entries(self.find(ROOT, dir).ok()?);
        let files = files.filter(|(name, _)| name.ends_with(".wal"));
        let files: Vec<_> = files.map(|(name, inode)| (name.to_owned(), inode)).collect();
        let chosen =
            if random.chance(tail_percent) { files.len() } else { 1 + random.below(files.len()) };
        let (name, inode) = files.get(chosen.checked_sub(1)?)?.clone();
        let Inode { cached, durable, written_to, .. } = &mut self.inodes[inode];
        let at = written_to.checked_sub(log_uniform(random, 16, (*written_to).max(16)))?;
        let ((number, offset), bit) = (locate(at), random.below(8));
        for page in [cached, durable].into_iter().filter_map(|it| it.pages.get_mut(&number)) {
            Arc::make_mut(page)[offset] ^= 1 << bit;
        }
        Some((name, at))
    }

    /// Makes all data durable, as Linux does by itself after a while.
    pub(crate) fn write_back(&mut self) {
        for inode in &mut self.inodes {
            (inode.durable, inode.dirty) = (inode.cached.clone(), BTreeSet::new());
        }
    }

    /// Returns whether any data was lost.
    pub(crate) fn lose_power(&mut self, random: &mut Random) -> bool {
        self.commit(random.below(self.journal.len() + 1));
        self.journal.clear();
        self.names = self.durable_names.clone();
        self.inodes.iter_mut().fold(false, |has_lost, inode| inode.lose_power(random) | has_lost)
    }

    /// Splits `path`, which may be relative to `dir`, into its directory and last component.
    pub(super) fn name(&self, dir: InodeId, path: &str) -> Result<Name, Errno> {
        let path = path.trim_end_matches('/');
        let Some((parent, name)) = path.rsplit_once('/') else { return Ok((dir, path.to_owned())) };
        Ok((self.find(if path.starts_with('/') { ROOT } else { dir }, parent)?, name.to_owned()))
    }

    pub(super) fn find(&self, dir: InodeId, path: &str) -> Result<InodeId, Errno> {
        let mut parts = path.split('/').filter(|part| !["", "."].contains(part));
        parts.try_fold(if path.starts_with('/') { ROOT } else { dir }, |dir, part| {
            self.names.get(&(dir, part.to_owned())).copied().ok_or(libc::ENOENT)
        })
    }

    pub(super) fn entries(&self, dir: InodeId) -> impl Iterator<Item = (&str, InodeId)> {
        let entries = self.names.range((dir, String::new())..(dir + 1, String::new()));
        entries.map(|((_, name), inode)| (name.as_str(), *inode))
    }

    pub(super) fn create(&mut self, name: Name, is_dir: bool) -> Result<InodeId, Errno> {
        if name.1.is_empty() || self.names.contains_key(&name) {
            return Err(libc::EEXIST);
        }
        self.inodes.push(Inode { is_dir, ..Inode::default() });
        self.change(vec![(name, Some(self.inodes.len() - 1))]);
        Ok(self.inodes.len() - 1)
    }

    pub(super) fn remove(&mut self, name: Name) -> Result<(), Errno> {
        self.check_replaceable(*self.names.get(&name).ok_or(libc::ENOENT)?)?;
        self.change(vec![(name, None)]);
        Ok(())
    }

    pub(super) fn rename(&mut self, from: Name, to: Name) -> Result<(), Errno> {
        let inode = *self.names.get(&from).ok_or(libc::ENOENT)?;
        self.names.get(&to).map_or(Ok(()), |old| self.check_replaceable(*old))?;
        self.change(vec![(from, None), (to, Some(inode))]);
        Ok(())
    }

    fn check_replaceable(&self, inode: InodeId) -> Result<(), Errno> {
        self.entries(inode).next().map_or(Ok(()), |_| Err(libc::ENOTEMPTY))
    }

    fn change(&mut self, changes: Vec<(Name, Option<InodeId>)>) {
        apply(&mut self.names, changes.clone());
        self.journal.push(changes);
    }

    /// Makes the first `count` changes of the journal durable.
    fn commit(&mut self, count: usize) {
        for changes in self.journal.drain(..count.min(self.journal.len())) {
            apply(&mut self.durable_names, changes);
        }
    }
}

impl Kernel {
    fn local_disk_faults(&self) -> impl Iterator<Item = DiskFault> + use<> {
        let local =
            self.disk_faults.iter().filter(|((_, machine), _)| *machine == self.machine_id());
        local.map(|(_, fault)| *fault).collect::<Vec<_>>().into_iter()
    }

    pub(super) fn has_disk_fault(&self, fault: DiskFault) -> bool {
        self.local_disk_faults().any(|active| active == fault)
    }

    /// Fails if the local disk returns an error for this operation.
    pub(super) fn check_disk(&mut self) -> Result<(), Errno> {
        for fault in self.local_disk_faults() {
            if matches!(fault, DiskFault::Errors(percent) if self.random.chance(percent)) {
                self.record_effect("disk errors");
                return Err(libc::EIO);
            }
        }
        Ok(())
    }

    pub(super) fn no_space<T>(&mut self) -> Result<T, Errno> {
        self.record_effect("full disk");
        Err(libc::ENOSPC)
    }
}

/// Counts a change of the local disk. Never returns if the power is cut just before it.
pub(super) fn begin_change() {
    let is_cut = with(|kernel| match &mut kernel.machine().power_cut_after {
        Some((0, machines)) => {
            let machines = *machines;
            kernel.record_effect("power cut during I/O");
            kernel.cut_power(machines);
            true
        }
        Some((remaining, _)) => {
            *remaining -= 1;
            false
        }
        None => false,
    });
    if is_cut {
        wait(None);
    }
}

/// Makes a file or all names durable, as they are at the time of the call.
pub(super) fn sync(id: InodeId) -> Result<(), Errno> {
    let (pages, len, time) = with(|kernel| {
        let usual = kernel.machine().sync_time;
        let mut time = log_uniform(&mut kernel.random, usual / 2, usual * 2);
        for fault in kernel.local_disk_faults() {
            if let DiskFault::Slow(delay) = fault {
                kernel.record_effect("slow disk");
                time += delay;
            }
        }
        let Inode { cached, dirty, .. } = &kernel.machine().disk.inodes[id];
        let page = |number: &u64| Some((*number, cached.pages.get(number)?.clone()));
        (dirty.iter().filter_map(page).collect::<Vec<_>>(), cached.len, time)
    });
    wait(Some(time));
    while with(|kernel| kernel.has_disk_fault(DiskFault::Hung)) {
        with(|kernel| kernel.record_effect("hung disk"));
        wait(Some(100 * MILLISECOND));
    }
    begin_change();
    with(|kernel| {
        let result = kernel.check_disk();
        let disk = &mut kernel.machine().disk;
        let Inode { is_dir, cached, durable, dirty, .. } = &mut disk.inodes[id];
        for (number, page) in pages {
            if cached.pages.get(&number).is_some_and(|current| Arc::ptr_eq(current, &page)) {
                dirty.remove(&number);
            }
            if result.is_ok() {
                durable.pages.insert(number, page);
            }
        }
        result?;
        durable.len = len;
        durable.pages.split_off(&len.div_ceil(PAGE_BYTES as u64));
        if *is_dir {
            disk.commit(usize::MAX);
        }
        Ok(())
    })
}

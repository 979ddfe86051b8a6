//! An in-memory disk with deterministic, seeded fault injection.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use super::{Disk, DiskFile, DiskLock};

/// The unit of atomic writes.
const SECTOR_BYTES: usize = 512;

/// The faults to inject. The default is none.
#[derive(Clone, Copy, Debug, Default)]
pub struct Faults {
    /// Power is lost during the nth operation from now (1-based). All operations then fail until
    /// [`FaultDisk::power_cycle`].
    pub power_fails_at_operation: Option<u64>,
    /// The nth file or directory sync from now (1-based) fails with `EIO`. As in a real page cache,
    /// the dirty pages are marked clean: reads still see them, but later syncs do not persist them.
    pub sync_fails_at: Option<u64>,
    /// Free space left before the disk is full.
    pub free_bytes: Option<u64>,
}

/// An in-memory directory. Clones share the same state.
#[derive(Clone, Debug)]
pub struct FaultDisk {
    state: Arc<Mutex<State>>,
}

#[derive(Debug)]
struct State {
    rng_state: u64,
    faults: Faults,
    powered: bool,
    /// Incremented on power loss or process kill to invalidate open handles.
    epoch: u64,
    locked: bool,
    operations: u64,
    syncs: u64,
    files: BTreeMap<u64, Inode>,
    next_inode: u64,
    names: BTreeMap<String, u64>,
    durable_names: BTreeMap<String, u64>,
    unsynced_dir_ops: Vec<DirOp>,
}

#[derive(Debug, Default)]
struct Inode {
    cached: Vec<u8>,
    durable: Vec<u8>,
    unsynced_sectors: BTreeSet<usize>,
}

#[derive(Debug)]
enum DirOp {
    Create(String, u64),
    Rename(String, String),
    Remove(String),
}

fn apply(change: DirOp, names: &mut BTreeMap<String, u64>) {
    match change {
        DirOp::Create(name, inode) => {
            names.insert(name, inode);
        }
        DirOp::Rename(from, to) => {
            if let Some(inode) = names.remove(&from) {
                names.insert(to, inode);
            }
        }
        DirOp::Remove(name) => {
            names.remove(&name);
        }
    }
}

fn eio() -> io::Error {
    io::Error::from_raw_os_error(rustix::io::Errno::IO.raw_os_error())
}

impl State {
    /// `SplitMix64`.
    fn random(&mut self) -> u64 {
        self.rng_state = self.rng_state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.rng_state;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    /// Counts an operation. Returns `Ok(true)` if power is lost during it.
    fn count_operation(&mut self) -> io::Result<bool> {
        if !self.powered {
            return Err(eio());
        }
        self.operations += 1;
        if let Some(remaining) = &mut self.faults.power_fails_at_operation {
            *remaining = remaining.saturating_sub(1);
            self.powered = *remaining > 0;
        }
        Ok(!self.powered)
    }

    /// Like `count_operation`, for operations that have no effect if power is lost.
    fn count_atomic_operation(&mut self) -> io::Result<()> {
        if self.count_operation()? { Err(eio()) } else { Ok(()) }
    }

    /// Counts a sync and returns true if it should fail.
    fn sync_fails(&mut self) -> bool {
        self.syncs += 1;
        let Some(remaining) = &mut self.faults.sync_fails_at else { return false };
        *remaining = remaining.saturating_sub(1);
        if *remaining == 0 {
            self.faults.sync_fails_at = None;
            return true;
        }
        false
    }

    fn apply_dir_op(&mut self, change: DirOp, must_exist: Option<&str>) -> io::Result<()> {
        self.count_atomic_operation()?;
        if must_exist.is_some_and(|name| !self.names.contains_key(name)) {
            return Err(io::ErrorKind::NotFound.into());
        }
        let copy = match &change {
            DirOp::Create(name, inode) => DirOp::Create(name.clone(), *inode),
            DirOp::Rename(from, to) => DirOp::Rename(from.clone(), to.clone()),
            DirOp::Remove(name) => DirOp::Remove(name.clone()),
        };
        apply(change, &mut self.names);
        self.unsynced_dir_ops.push(copy);
        Ok(())
    }

    fn power_cycle(&mut self) {
        // The journal orders directory operations, so a prefix of them survives.
        let changes = std::mem::take(&mut self.unsynced_dir_ops);
        let surviving = self.random() % (changes.len() as u64 + 1);
        for (_, change) in (0..surviving).zip(changes) {
            apply(change, &mut self.durable_names);
        }
        self.names = self.durable_names.clone();
        let linked: BTreeSet<u64> = self.names.values().copied().collect();
        self.files.retain(|inode, _| linked.contains(inode));
        let mut files = std::mem::take(&mut self.files);
        for file in files.values_mut() {
            // Any subset of the unsynced sectors may have been persisted.
            let bias = self.random() % 3;
            for sector in std::mem::take(&mut file.unsynced_sectors) {
                let survives = match bias {
                    0 => self.random().is_multiple_of(2),
                    1 => self.random().is_multiple_of(8),
                    _ => !self.random().is_multiple_of(8),
                };
                if survives {
                    file.persist(sector);
                }
            }
            file.cached = file.durable.clone();
        }
        self.files = files;
        self.epoch += 1;
        self.locked = false;
        self.powered = true;
        self.faults = Faults::default();
    }
}

impl Inode {
    fn persist(&mut self, sector: usize) {
        let start = (sector * SECTOR_BYTES).min(self.cached.len());
        let end = (start + SECTOR_BYTES).min(self.cached.len());
        if self.durable.len() < end {
            self.durable.resize(end, 0);
        }
        self.durable[start..end].copy_from_slice(&self.cached[start..end]);
    }

    fn write(&mut self, bytes: &[u8], offset: usize) {
        let end = offset + bytes.len();
        if self.cached.len() < end {
            self.cached.resize(end, 0);
        }
        self.cached[offset..end].copy_from_slice(bytes);
        if !bytes.is_empty() {
            self.unsynced_sectors.extend(offset / SECTOR_BYTES..=(end - 1) / SECTOR_BYTES);
        }
    }
}

impl FaultDisk {
    /// Creates an empty disk. `seed` determines which unsynced writes survive a power loss.
    pub fn new(seed: u64) -> Self {
        let state = State {
            rng_state: seed,
            faults: Faults::default(),
            powered: true,
            epoch: 0,
            locked: false,
            operations: 0,
            syncs: 0,
            files: BTreeMap::new(),
            next_inode: 0,
            names: BTreeMap::new(),
            durable_names: BTreeMap::new(),
            unsynced_dir_ops: Vec::new(),
        };
        Self { state: Arc::new(Mutex::new(state)) }
    }

    /// Replaces the pending faults.
    pub fn set_faults(&self, faults: Faults) {
        self.state().faults = faults;
    }

    /// Simulates a power loss and reboot: tears or drops unsynced writes, invalidates handles,
    /// releases the lock and clears pending faults.
    pub fn power_cycle(&self) {
        self.state().power_cycle();
    }

    /// Simulates a process crash: invalidates handles, but loses no written data.
    pub fn kill_process(&self) {
        let mut state = self.state();
        state.epoch += 1;
        state.locked = false;
        state.powered = true;
        state.faults = Faults::default();
    }

    /// Returns the number of operations and syncs so far.
    pub fn counts(&self) -> (u64, u64) {
        let state = self.state();
        (state.operations, state.syncs)
    }

    /// Simulates bit rot by flipping one bit. Returns false if the byte does not exist.
    pub fn flip_bit(&self, name: &str, offset: usize, bit: u32) -> bool {
        let mut state = self.state();
        let Some(&inode) = state.names.get(name) else { return false };
        let Some(file) = state.files.get_mut(&inode) else { return false };
        for bytes in [&mut file.cached, &mut file.durable] {
            match bytes.get_mut(offset) {
                Some(byte) => *byte ^= 1 << (bit % 8),
                None => return false,
            }
        }
        true
    }

    /// Returns the contents of a file, including unsynced writes.
    pub fn contents(&self, name: &str) -> Option<Vec<u8>> {
        let state = self.state();
        state.files.get(state.names.get(name)?).map(|file| file.cached.clone())
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn handle(&self, inode: u64, epoch: u64) -> Arc<dyn DiskFile> {
        Arc::new(FaultFile { disk: self.clone(), inode, epoch })
    }
}

#[derive(Debug)]
struct FaultLock {
    disk: FaultDisk,
    epoch: u64,
}
impl DiskLock for FaultLock {}
impl Drop for FaultLock {
    fn drop(&mut self) {
        let mut state = self.disk.state();
        if state.epoch == self.epoch {
            state.locked = false;
        }
    }
}

impl Disk for FaultDisk {
    fn list(&self) -> io::Result<Vec<String>> {
        let mut state = self.state();
        state.count_atomic_operation()?;
        Ok(state.names.keys().cloned().collect())
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        let mut state = self.state();
        state.count_atomic_operation()?;
        let inode = state.names.get(name).copied().ok_or(io::ErrorKind::NotFound)?;
        Ok(self.handle(inode, state.epoch))
    }

    fn create(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        let mut state = self.state();
        if state.names.contains_key(name) {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        let inode = state.next_inode;
        state.apply_dir_op(DirOp::Create(name.to_owned(), inode), None)?;
        state.next_inode += 1;
        state.files.insert(inode, Inode::default());
        Ok(self.handle(inode, state.epoch))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.state().apply_dir_op(DirOp::Rename(from.to_owned(), to.to_owned()), Some(from))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.state().apply_dir_op(DirOp::Remove(name.to_owned()), Some(name))
    }

    fn sync(&self) -> io::Result<()> {
        let mut state = self.state();
        state.count_atomic_operation()?;
        if state.sync_fails() {
            // Unlike dirty pages, directory operations stay in the journal after a failed sync.
            return Err(eio());
        }
        for change in std::mem::take(&mut state.unsynced_dir_ops) {
            apply(change, &mut state.durable_names);
        }
        Ok(())
    }

    fn lock(&self) -> io::Result<Box<dyn DiskLock>> {
        let mut state = self.state();
        state.count_atomic_operation()?;
        if std::mem::replace(&mut state.locked, true) {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        Ok(Box::new(FaultLock { disk: self.clone(), epoch: state.epoch }))
    }

    fn salt(&self) -> u64 {
        self.state().random()
    }

    fn allows_threads(&self) -> bool {
        false
    }

    fn path(&self) -> String {
        "memory".to_owned()
    }
}

#[derive(Debug)]
struct FaultFile {
    disk: FaultDisk,
    inode: u64,
    epoch: u64,
}

impl FaultFile {
    /// Runs `op` on the inode, passing whether power is lost during the operation.
    fn with_inode<T>(
        &self,
        op: impl FnOnce(&mut State, &mut Inode, bool) -> io::Result<T>,
    ) -> io::Result<T> {
        let mut state = self.disk.state();
        if state.epoch != self.epoch {
            return Err(eio());
        }
        let power_lost = state.count_operation()?;
        let mut file = state.files.remove(&self.inode).ok_or_else(eio)?;
        let result = op(&mut state, &mut file, power_lost);
        state.files.insert(self.inode, file);
        if power_lost { Err(eio()) } else { result }
    }
}

fn to_usize(offset: u64) -> io::Result<usize> {
    usize::try_from(offset).map_err(|_| io::ErrorKind::InvalidInput.into())
}

impl DiskFile for FaultFile {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        let start = to_usize(offset)?;
        self.with_inode(|_, file, _| {
            let bytes = file.cached.get(start..start + buffer.len());
            buffer.copy_from_slice(bytes.ok_or(io::ErrorKind::UnexpectedEof)?);
            Ok(())
        })
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        let start = to_usize(offset)?;
        self.with_inode(|state, file, power_lost| {
            let growth = (start + bytes.len()).saturating_sub(file.cached.len()) as u64;
            match &mut state.faults.free_bytes {
                Some(free) if *free < growth => {
                    *free = 0;
                    file.write(&bytes[..bytes.len() / 2], start);
                    return Err(io::ErrorKind::StorageFull.into());
                }
                Some(free) => *free -= growth,
                None => {}
            }
            // A power loss leaves a partial write.
            let written = if power_lost { bytes.len() / 2 } else { bytes.len() };
            file.write(&bytes[..written], start);
            Ok(())
        })
    }

    fn sync(&self) -> io::Result<()> {
        self.with_inode(|state, file, power_lost| {
            let sync_failed = state.sync_fails();
            let mut sectors = std::mem::take(&mut file.unsynced_sectors);
            if sync_failed {
                // The kernel marks the pages clean even though they were not written.
                return Err(eio());
            }
            if power_lost {
                // The sync is interrupted, so only half of the sectors are persisted.
                let half = sectors.len() / 2;
                let middle = sectors.iter().nth(half).copied();
                file.unsynced_sectors = middle.map(|m| sectors.split_off(&m)).unwrap_or_default();
            }
            for sector in sectors {
                file.persist(sector);
            }
            if !power_lost && file.durable.len() != file.cached.len() {
                file.durable.resize(file.cached.len(), 0);
            }
            Ok(())
        })
    }

    fn len(&self) -> io::Result<u64> {
        self.with_inode(|_, file, _| Ok(file.cached.len() as u64))
    }

    fn set_len(&self, bytes: u64) -> io::Result<()> {
        let bytes = to_usize(bytes)?;
        self.with_inode(|_, file, _| {
            file.cached.resize(bytes, 0);
            Ok(())
        })
    }
}

//! Writes a database sequentially from sorted buckets.
//!
//! Leaves are written as they fill, and each branch level buffers the children that are not yet in
//! a page. Bucket pages precede the root. The meta pages are written last, so an incomplete file
//! has none.

use std::io::{Seek, SeekFrom, Write};

use super::{
    Error,
    page::{
        BRANCH, ELEMENT_BYTES, FREELIST, HEADER_BYTES, Header, IS_BUCKET, LEAF, Meta,
        PAGE_BYTES_MAX,
    },
};

/// Page size of written files, which matches etcd on most platforms.
const PAGE_BYTES: usize = 4096;
/// Maximum number of elements per page. The count is 16 bits wide and one value is reserved.
const ELEMENTS_MAX: usize = 0xFFF0;
/// bbolt's maximum key size.
const KEY_BYTES_MAX: usize = 32 << 10;
/// The two meta pages and the freelist come first.
const FREELIST_PAGE: u64 = 2;
const FIRST_DATA_PAGE: u64 = 3;
/// Number of children reserved for the last page of a level, because bbolt cannot delete from a
/// branch page with a single child.
const CHILDREN_MIN: usize = 2;

/// Elements for one page.
#[derive(Debug, Default)]
struct Elements {
    /// Flags, key and value of leaf elements.
    items: Vec<(u32, Vec<u8>, Vec<u8>)>,
    bytes: usize,
}

impl Elements {
    fn push(&mut self, flags: u32, key: &[u8], value: &[u8]) {
        self.bytes += ELEMENT_BYTES + key.len() + value.len();
        self.items.push((flags, key.to_vec(), value.to_vec()));
    }

    fn fits(&self, key: &[u8], value: &[u8]) -> bool {
        let element_bytes = ELEMENT_BYTES + key.len() + value.len();
        self.items.is_empty()
            || (HEADER_BYTES + self.bytes + element_bytes <= PAGE_BYTES
                && self.items.len() < ELEMENTS_MAX)
    }
}

/// Children of one level that have not been written to a branch page yet.
type Level = Vec<(Vec<u8>, u64)>;

/// A bucket being written.
#[derive(Debug)]
struct Bucket {
    name: Vec<u8>,
    leaf: Elements,
    /// Branch levels from the bottom up.
    levels: Vec<Level>,
    last: Option<Vec<u8>>,
}

/// Writes a database. Nothing is readable before [`Writer::finish`].
#[derive(Debug)]
pub struct Writer<W> {
    out: W,
    next_page: u64,
    bucket: Option<Bucket>,
    /// Names and root pages of finished buckets.
    roots: Vec<(Vec<u8>, u64)>,
}

impl<W: Write + Seek> Writer<W> {
    /// Creates a writer at the start of `out`, which should be buffered.
    ///
    /// # Errors
    /// Returns [`Error::Io`] if writing fails.
    pub fn new(mut out: W) -> Result<Self, Error> {
        out.seek(SeekFrom::Start(0))?;
        out.write_all(&[0; PAGE_BYTES * 2])?;
        let freelist = Header { id: FREELIST_PAGE, flags: FREELIST, count: 0, overflow: 0 };
        let mut page = freelist.encode().to_vec();
        page.resize(PAGE_BYTES, 0);
        out.write_all(&page)?;
        Ok(Self { out, next_page: FIRST_DATA_PAGE, bucket: None, roots: Vec::new() })
    }

    /// Starts a bucket. Names must be ascending.
    ///
    /// # Errors
    /// Same as [`Writer::new`], or [`Error::NotEtcd`] if the name is out of order.
    pub fn bucket(&mut self, name: &[u8]) -> Result<(), Error> {
        self.finish_bucket()?;
        if self.roots.last().is_some_and(|(last, _)| last.as_slice() >= name) {
            return Err(out_of_order());
        }
        let (name, leaf, levels) = (name.to_vec(), Elements::default(), Vec::new());
        self.bucket = Some(Bucket { name, leaf, levels, last: None });
        Ok(())
    }

    /// Adds a pair to the current bucket. Keys must be ascending.
    ///
    /// # Errors
    /// Same as [`Writer::bucket`]. Also fails if the key is empty or longer than 32 KiB.
    pub fn put(&mut self, key: &[u8], value: &[u8]) -> Result<(), Error> {
        let Some(mut bucket) = self.bucket.take() else { return Err(out_of_order()) };
        let is_ascending = bucket.last.as_deref().is_none_or(|last| last < key);
        if !is_ascending || key.is_empty() || key.len() > KEY_BYTES_MAX {
            return Err(out_of_order());
        }
        if !bucket.leaf.fits(key, value) {
            self.flush_leaf(&mut bucket)?;
        }
        bucket.leaf.push(0, key, value);
        let last = bucket.last.get_or_insert_default();
        last.clear();
        last.extend_from_slice(key);
        self.bucket = Some(bucket);
        Ok(())
    }

    /// Finishes the file. Returns the flushed `out` and the file size.
    ///
    /// # Errors
    /// Same as [`Writer::new`].
    pub fn finish(mut self) -> Result<(W, u64), Error> {
        self.finish_bucket()?;
        let mut root =
            Bucket { name: Vec::new(), leaf: Elements::default(), levels: Vec::new(), last: None };
        for (name, page) in std::mem::take(&mut self.roots) {
            // Root page and sequence.
            let value = [page.to_le_bytes(), [0; 8]].concat();
            if !root.leaf.fits(&name, &value) {
                self.flush_leaf(&mut root)?;
            }
            root.leaf.push(IS_BUCKET, &name, &value);
        }
        let root = self.finish_tree(root)?;
        let meta = Meta {
            page_bytes: PAGE_BYTES,
            root,
            freelist: FREELIST_PAGE,
            pages: self.next_page,
            txid: 1,
        };
        self.out.seek(SeekFrom::Start(0))?;
        self.out.write_all(&meta.encode(0))?;
        self.out.write_all(&Meta { txid: 0, ..meta }.encode(1))?;
        self.out.flush()?;
        Ok((self.out, self.next_page * PAGE_BYTES as u64))
    }

    fn finish_bucket(&mut self) -> Result<(), Error> {
        let Some(mut bucket) = self.bucket.take() else { return Ok(()) };
        let name = std::mem::take(&mut bucket.name);
        let root = self.finish_tree(bucket)?;
        self.roots.push((name, root));
        Ok(())
    }

    /// Writes the current leaf and adds it to the lowest branch level.
    fn flush_leaf(&mut self, bucket: &mut Bucket) -> Result<(), Error> {
        let leaf = std::mem::take(&mut bucket.leaf);
        let first = leaf.items.first().map(|item| item.1.clone()).unwrap_or_default();
        let page = self.write_leaf(&leaf)?;
        self.add_child(bucket, 0, first, page)
    }

    /// Adds a child to a level and writes a branch page once it is full.
    fn add_child(
        &mut self,
        bucket: &mut Bucket,
        height: usize,
        first: Vec<u8>,
        page: u64,
    ) -> Result<(), Error> {
        if bucket.levels.len() == height {
            bucket.levels.push(Level::new());
        }
        let Some(level) = bucket.levels.get_mut(height) else { return Ok(()) };
        level.push((first, page));
        let capacity = branch_capacity(level);
        if level.len() < capacity + CHILDREN_MIN {
            return Ok(());
        }
        let children: Level = level.drain(..capacity).collect();
        let (first, page) = self.write_branch(children)?;
        self.add_child(bucket, height + 1, first, page)
    }

    /// Writes the remaining pages of a tree and returns its root page ID.
    fn finish_tree(&mut self, mut bucket: Bucket) -> Result<u64, Error> {
        if bucket.levels.is_empty() {
            return self.write_leaf(&bucket.leaf);
        }
        self.flush_leaf(&mut bucket)?;
        let mut height = 0;
        while let Some(level) = bucket.levels.get_mut(height) {
            let mut children = std::mem::take(level);
            let is_top = height + 1 == bucket.levels.len();
            if let (true, [(_, only)]) = (is_top, children.as_slice()) {
                return Ok(*only);
            }
            let capacity = branch_capacity(&children);
            if capacity < children.len() && children.len() >= 2 * CHILDREN_MIN {
                let rest = children.split_off(children.len() - CHILDREN_MIN);
                let (first, page) = self.write_branch(children)?;
                self.add_child(&mut bucket, height + 1, first, page)?;
                children = rest;
            }
            let (first, page) = self.write_branch(children)?;
            if height + 1 == bucket.levels.len() {
                return Ok(page);
            }
            self.add_child(&mut bucket, height + 1, first, page)?;
            height += 1;
        }
        Err(out_of_order())
    }

    fn write_leaf(&mut self, leaf: &Elements) -> Result<u64, Error> {
        let mut table = Vec::with_capacity(leaf.items.len() * ELEMENT_BYTES);
        let mut body = Vec::with_capacity(leaf.bytes);
        for (i, (flags, key, value)) in leaf.items.iter().enumerate() {
            let offset = (leaf.items.len() - i) * ELEMENT_BYTES + body.len();
            for number in [*flags, to_u32(offset)?, to_u32(key.len())?, to_u32(value.len())?] {
                table.extend_from_slice(&number.to_le_bytes());
            }
            body.extend_from_slice(key);
            body.extend_from_slice(value);
        }
        self.write_page(LEAF, leaf.items.len(), &table, &body)
    }

    /// Writes a branch page and returns its first key and page ID.
    fn write_branch(&mut self, children: Level) -> Result<(Vec<u8>, u64), Error> {
        let mut table = Vec::with_capacity(children.len() * ELEMENT_BYTES);
        let mut body = Vec::new();
        for (i, (key, page)) in children.iter().enumerate() {
            let offset = (children.len() - i) * ELEMENT_BYTES + body.len();
            for number in [to_u32(offset)?, to_u32(key.len())?] {
                table.extend_from_slice(&number.to_le_bytes());
            }
            table.extend_from_slice(&page.to_le_bytes());
            body.extend_from_slice(key);
        }
        let count = children.len();
        let first = children.into_iter().next().map(|child| child.0).unwrap_or_default();
        Ok((first, self.write_page(BRANCH, count, &table, &body)?))
    }

    fn write_page(
        &mut self,
        flags: u16,
        count: usize,
        table: &[u8],
        body: &[u8],
    ) -> Result<u64, Error> {
        let id = self.next_page;
        let bytes = HEADER_BYTES + table.len() + body.len();
        let pages = bytes.div_ceil(PAGE_BYTES);
        let count = u16::try_from(count).map_err(|_| out_of_order())?;
        let header = Header { id, flags, count, overflow: to_u32(pages - 1)? };
        self.out.write_all(&header.encode())?;
        self.out.write_all(table)?;
        self.out.write_all(body)?;
        self.out.write_all(&[0; PAGE_BYTES_MAX][..pages * PAGE_BYTES - bytes])?;
        self.next_page += pages as u64;
        Ok(id)
    }
}

/// Returns how many of `children` fit in one page, but at least two so that each level is smaller
/// than the one below.
fn branch_capacity(children: &[(Vec<u8>, u64)]) -> usize {
    let mut bytes = HEADER_BYTES;
    let mut count = 0;
    for (key, _) in children {
        bytes += ELEMENT_BYTES + key.len();
        if bytes > PAGE_BYTES {
            break;
        }
        count += 1;
    }
    count.max(2)
}

fn to_u32(number: usize) -> Result<u32, Error> {
    u32::try_from(number).map_err(|_| Error::NotEtcd("value exceeds the 4 GiB limit".to_owned()))
}

fn out_of_order() -> Error {
    Error::NotEtcd("keys and bucket names must be ascending and 1 to 32768 bytes long".to_owned())
}

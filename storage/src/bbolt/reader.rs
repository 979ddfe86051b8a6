//! Reads a database in key order.

use std::{cell::Cell, fs::File, io, ops::Range, os::unix::fs::FileExt as _};

use super::{
    Error,
    page::{
        BRANCH, BUCKET_BYTES, ELEMENT_BYTES, HEADER_BYTES, Header, IS_BUCKET, LEAF, META_BYTES,
        Meta, PAGE_BYTES_MAX, PAGE_BYTES_MIN, u32_at, u64_at,
    },
};

/// Maximum tree depth. Even the smallest branch page holds several children, so real trees are far
/// shallower.
const DEPTH_MAX: usize = 32;

/// Maximum size of a page including overflow. A page overflows by one value, and etcd accepts no
/// request this large.
const OVERFLOW_PAGE_BYTES_MAX: u64 = 1 << 30;

/// A random-access source of bytes.
pub trait Source {
    /// Fills `out` with the bytes at `offset`.
    ///
    /// # Errors
    /// Returns an I/O error, which is [`io::ErrorKind::UnexpectedEof`] if the source is too short.
    fn read_at(&self, out: &mut [u8], offset: u64) -> io::Result<()>;

    /// Returns the length in bytes.
    ///
    /// # Errors
    /// Returns any I/O error.
    fn len(&self) -> io::Result<u64>;

    /// Returns true if the source is empty.
    ///
    /// # Errors
    /// Returns any I/O error.
    fn is_empty(&self) -> io::Result<bool> {
        Ok(self.len()? == 0)
    }
}

impl Source for File {
    fn read_at(&self, out: &mut [u8], offset: u64) -> io::Result<()> {
        self.read_exact_at(out, offset)
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.metadata()?.len())
    }
}

impl Source for Vec<u8> {
    fn read_at(&self, out: &mut [u8], offset: u64) -> io::Result<()> {
        let from = usize::try_from(offset).ok().and_then(|offset| self.get(offset..));
        let bytes = from.and_then(|from| from.get(..out.len()));
        out.copy_from_slice(bytes.ok_or(io::ErrorKind::UnexpectedEof)?);
        Ok(())
    }

    fn len(&self) -> io::Result<u64> {
        Ok(Vec::len(self) as u64)
    }
}

/// An item visited by [`Reader::walk`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Item<'a> {
    /// The start of the named bucket.
    Bucket(&'a [u8]),
    /// A key and value in the current bucket.
    Pair(&'a [u8], &'a [u8]),
}

/// An open database.
#[derive(Debug)]
pub struct Reader<S> {
    source: S,
    meta: Meta,
    /// Number of pages the current walk may still read. In a valid file each page is reached once.
    budget: Cell<u64>,
}

/// Callback for a leaf element: its page, flags, key range and value range. Returns false to stop.
type Visit<'a, E> = &'a mut dyn FnMut(&Page, u32, Range<usize>, Range<usize>) -> Result<bool, E>;

/// Callback for a key and value. Returns false to stop.
type VisitPair<'a, E> = &'a mut dyn FnMut(&[u8], &[u8]) -> Result<bool, E>;

/// A page or an inline page in memory.
struct Page {
    id: u64,
    header: Header,
    bytes: Vec<u8>,
}

impl Page {
    fn corrupt(&self, detail: &'static str) -> Error {
        Error::Corrupt { page: self.id, detail }
    }

    /// Returns the flags, key range and value range of the leaf element at `index`.
    fn leaf(&self, index: usize) -> Option<(u32, Range<usize>, Range<usize>)> {
        let element = HEADER_BYTES + index * ELEMENT_BYTES;
        let field = |field: usize| u32_at(&self.bytes, element + 4 * field);
        let key = element.checked_add(field(1)? as usize)?;
        let value = key.checked_add(field(2)? as usize)?;
        let end = value.checked_add(field(3)? as usize)?;
        (end <= self.bytes.len()).then_some((field(0)?, key..value, value..end))
    }

    /// Returns the child page of the branch element at `index`.
    fn child(&self, index: usize) -> Option<u64> {
        u64_at(&self.bytes, HEADER_BYTES + index * ELEMENT_BYTES + 8)
    }

    fn elements_fit(&self) -> bool {
        usize::from(self.header.count) * ELEMENT_BYTES + HEADER_BYTES <= self.bytes.len()
    }
}

impl<S: Source> Reader<S> {
    /// Opens a database and checks its meta pages.
    ///
    /// # Errors
    /// Fails if the source is unreadable, truncated or has no valid meta page.
    pub fn open(source: S) -> Result<Self, Error> {
        let len = source.len()?;
        let meta_at = |offset: u64| -> Result<Option<Meta>, Error> {
            let mut bytes = [0; META_BYTES];
            if offset.saturating_add(META_BYTES as u64) > len {
                return Ok(None);
            }
            source.read_at(&mut bytes, offset)?;
            Ok(Meta::decode(&bytes))
        };
        let mut newest = meta_at(0)?;
        // The first meta page may be corrupt, so look for the second at every possible page size.
        let mut page_bytes = PAGE_BYTES_MIN;
        while page_bytes <= PAGE_BYTES_MAX {
            if let Some(meta) = meta_at(page_bytes as u64)?
                && meta.page_bytes == page_bytes
                && newest.is_none_or(|newest| meta.txid > newest.txid)
            {
                newest = Some(meta);
            }
            page_bytes *= 2;
        }
        let Some(meta) = newest else {
            return Err(Error::NotADatabase("no valid meta page"));
        };
        let expected = meta.pages.saturating_mul(meta.page_bytes as u64);
        if expected > len {
            return Err(Error::Truncated { actual: len, expected });
        }
        Ok(Self { source, meta, budget: Cell::new(0) })
    }

    /// Returns the page count times the page size. The file may be larger.
    pub fn size_bytes(&self) -> u64 {
        self.meta.pages.saturating_mul(self.meta.page_bytes as u64)
    }

    /// Visits all buckets and their pairs in order, until `visitor` returns false.
    ///
    /// # Errors
    /// Returns an [`Error`] or the error from `visitor`.
    pub fn walk<E: From<Error>>(
        &self,
        mut visitor: impl FnMut(Item<'_>) -> Result<bool, E>,
    ) -> Result<(), E> {
        self.budget.set(self.meta.pages);
        self.walk_tree(self.meta.root, 0, &mut None, &mut |page, flags, key, value| {
            if flags & IS_BUCKET == 0 {
                return Err(page.corrupt("key is not in a bucket").into());
            }
            if !visitor(Item::Bucket(&page.bytes[key]))? {
                return Ok(false);
            }
            self.walk_bucket(page, value, &mut |key, value| visitor(Item::Pair(key, value)))
        })?;
        Ok(())
    }

    /// Visits the pairs of one bucket in order, until `visitor` returns false. Returns `Ok(false)`
    /// if the bucket does not exist.
    ///
    /// # Errors
    /// Returns an [`Error`] or the error from `visitor`.
    pub fn pairs<E: From<Error>>(
        &self,
        bucket: &[u8],
        mut visitor: impl FnMut(&[u8], &[u8]) -> Result<bool, E>,
    ) -> Result<bool, E> {
        self.budget.set(self.meta.pages);
        let mut found = false;
        self.walk_tree(self.meta.root, 0, &mut None, &mut |page, flags, key, value| {
            if flags & IS_BUCKET == 0 || &page.bytes[key] != bucket {
                return Ok(true);
            }
            found = true;
            self.walk_bucket(page, value, &mut visitor)?;
            Ok::<_, E>(false)
        })?;
        Ok(found)
    }

    /// Visits the pairs of the bucket whose header is at `value` in `page`.
    fn walk_bucket<E: From<Error>>(
        &self,
        page: &Page,
        value: Range<usize>,
        visitor: VisitPair<'_, E>,
    ) -> Result<bool, E> {
        let value = &page.bytes[value];
        let mut visit = |page: &Page, flags: u32, key: Range<usize>, value: Range<usize>| {
            if flags & IS_BUCKET != 0 {
                return Err(page.corrupt("unexpected nested bucket").into());
            }
            visitor(&page.bytes[key], &page.bytes[value])
        };
        match u64_at(value, 0) {
            Some(0) => {
                let bytes = value.get(BUCKET_BYTES..).unwrap_or_default().to_vec();
                let header = Header::decode(&bytes)
                    .ok_or_else(|| page.corrupt("truncated inline bucket"))?;
                let inline = Page { id: page.id, header, bytes };
                if header.flags & LEAF == 0 {
                    return Err(page.corrupt("inline bucket is not a leaf").into());
                }
                Self::walk_leaf(&inline, &mut None, &mut visit)
            }
            Some(root) => self.walk_tree(root, 0, &mut None, &mut visit),
            None => Err(page.corrupt("truncated bucket header").into()),
        }
    }

    /// Visits the leaf elements under page `id`. Returns false if the visitor stopped the walk.
    fn walk_tree<E: From<Error>>(
        &self,
        id: u64,
        depth: usize,
        last: &mut Option<Vec<u8>>,
        visitor: Visit<'_, E>,
    ) -> Result<bool, E> {
        let page = self.read_page(id)?;
        if page.header.flags & LEAF != 0 {
            return Self::walk_leaf(&page, last, visitor);
        }
        if page.header.flags & BRANCH == 0 {
            return Err(page.corrupt("not a branch or leaf page").into());
        }
        if depth >= DEPTH_MAX {
            return Err(page.corrupt("the tree is too deep").into());
        }
        if !page.elements_fit() {
            return Err(page.corrupt("element count exceeds page size").into());
        }
        for i in 0..usize::from(page.header.count) {
            let child = page.child(i).ok_or_else(|| page.corrupt("a child is missing"))?;
            if !self.walk_tree(child, depth + 1, last, visitor)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Visits the elements of a leaf. `last` is the previously visited key.
    fn walk_leaf<E: From<Error>>(
        page: &Page,
        last: &mut Option<Vec<u8>>,
        visitor: Visit<'_, E>,
    ) -> Result<bool, E> {
        if !page.elements_fit() {
            return Err(page.corrupt("element count exceeds page size").into());
        }
        for i in 0..usize::from(page.header.count) {
            let (flags, key, value) =
                page.leaf(i).ok_or_else(|| page.corrupt("element is out of bounds"))?;
            let bytes = &page.bytes[key.clone()];
            if last.as_deref().is_some_and(|last| last >= bytes) {
                return Err(page.corrupt("keys are out of order").into());
            }
            let last = last.get_or_insert_default();
            last.clear();
            last.extend_from_slice(bytes);
            if !visitor(page, flags, key, value)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Reads a page with its overflow.
    fn read_page(&self, id: u64) -> Result<Page, Error> {
        let corrupt = |detail| Error::Corrupt { page: id, detail };
        if id < 2 || id >= self.meta.pages {
            return Err(corrupt("page ID is out of range"));
        }
        let offset = id * self.meta.page_bytes as u64;
        let mut head = [0; HEADER_BYTES];
        self.source.read_at(&mut head, offset)?;
        let header = Header::decode(&head).ok_or_else(|| corrupt("missing header"))?;
        if header.id != id {
            return Err(corrupt("page ID mismatch"));
        }
        let page_count = u64::from(header.overflow) + 1;
        if page_count > self.meta.pages - id {
            return Err(corrupt("overflow extends past the end of the file"));
        }
        let remaining = self.budget.get().checked_sub(page_count);
        self.budget.set(remaining.ok_or_else(|| corrupt("a page is referenced more than once"))?);
        let len = page_count * self.meta.page_bytes as u64;
        if len > OVERFLOW_PAGE_BYTES_MAX {
            return Err(corrupt("page is too large"));
        }
        let mut bytes = vec![0; usize::try_from(len).map_err(|_| corrupt("page is too large"))?];
        self.source.read_at(&mut bytes, offset)?;
        Ok(Page { id, header, bytes })
    }
}

//! Backups in S3-compatible storage.
//!
//! S3 cannot rename, so a backup is uploaded under its final name, and the marker `NAME.pending`
//! hides it until it has been read back. The marker holds the ID of the multipart upload, so that
//! any member can abort the upload of one that died.

mod credentials;
mod http;

use std::{collections::BTreeMap, fs::File, io, os::unix::fs::FileExt as _, time::Duration};

use bytes::Bytes;
use hyper::{Method, header};
use rusty_s3::{
    Bucket, Credentials, S3Action as _, UrlStyle,
    actions::{CreateMultipartUpload, ListObjectsV2},
};
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use self::http::{Http, Request};
use super::{Entry, Error, Job, Name, Throttle, error::unless_missing};
use crate::config::Backup;

/// Size of an uploaded part and of a downloaded range: the smallest that S3 allows.
const PART_BYTES: usize = 5 << 20;
/// S3's limit on the parts of an object.
const PARTS_MAX: u64 = 10_000;
/// Limit on the pages of a listing, of up to 1,000 objects each.
const PAGES_MAX: usize = 200;
/// How long a signature is valid. Covers all attempts of a request.
const SIGNATURE_TTL: Duration = Duration::from_secs(900);
/// Age at which any upload counts as abandoned.
const ABANDONED_AFTER_S: u64 = 24 * 3600;
const MARKER_SUFFIX: &str = ".pending";

/// The content of a marker.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
struct Marker {
    upload_id: String,
    is_scheduled: bool,
}

/// A prefix in a bucket.
pub(super) struct S3 {
    bucket: Bucket,
    /// Empty, or ends with `/`.
    prefix: String,
    credentials: Credentials,
    http: Http,
}

impl std::fmt::Debug for S3 {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("S3").field("bucket", &self.bucket).finish_non_exhaustive()
    }
}

impl S3 {
    pub(super) fn open(settings: &Backup, bucket: &str, prefix: &str) -> Result<Self, Error> {
        let invalid = |error: String| Error::Settings(format!("s3-endpoint: {error}"));
        let Ok(endpoint) = settings.s3_endpoint.parse() else {
            return Err(invalid("not a valid URL".to_owned()));
        };
        let region = settings.s3_region.clone();
        let bucket = Bucket::new(endpoint, UrlStyle::Path, bucket.to_owned(), region)
            .map_err(|error| invalid(error.to_string()))?;
        let path = &settings.s3_credentials_file;
        let action = format!("read the S3 credentials in {}", path.display());
        let credentials = credentials::read(path).map_err(Error::io(action))?;
        let prefix = if prefix.is_empty() { String::new() } else { format!("{prefix}/") };
        let http = Http::new(&bucket, &settings.s3_ca_file)?;
        Ok(Self { bucket, prefix, credentials, http })
    }

    pub(super) fn list(&self) -> io::Result<Vec<Entry>> {
        let objects = self.objects()?;
        let entry = |(file, size_bytes): (&String, &u64)| {
            let is_verified = !objects.contains_key(&format!("{file}{MARKER_SUFFIX}"));
            let name = Name::parse(file).filter(|_| is_verified)?;
            Some(Entry { name, size_bytes: *size_bytes })
        };
        Ok(objects.iter().filter_map(entry).collect())
    }

    /// Uploads a verified file and checks that the stored bytes are the same.
    pub(super) fn upload(&self, file: &File, entry: &Entry, job: &Job<'_>) -> io::Result<()> {
        if entry.size_bytes > PARTS_MAX * PART_BYTES as u64 {
            return Err(io::Error::other("it is too large for S3; use a directory"));
        }
        let name = entry.name.to_string();
        // The marker would hide the existing backup, and a failure would delete it.
        if self.objects()?.keys().any(|file| file.starts_with(&name)) {
            return Err(io::Error::other("a backup of that name exists; try again"));
        }
        let (key, marker_file) = (self.key(&name), format!("{name}{MARKER_SUFFIX}"));
        let create = self.bucket.create_multipart_upload(Some(&self.credentials), &key);
        let response = self.http.send(&Request::new(Method::POST, create.sign(SIGNATURE_TTL)))?;
        let response = CreateMultipartUpload::parse_response(&text(response.body()));
        let upload_id = response.map_err(io::Error::other)?.upload_id().to_owned();
        let marker = Marker { upload_id, is_scheduled: job.is_scheduled };
        let uploaded = self.put(&marker_file, serde_json::to_vec(&marker)?).and_then(|()| {
            let sent = self.upload_parts(file, entry, &marker.upload_id, job.throttle)?;
            let mut stored = Sha256::new();
            self.download(entry, job.throttle, |bytes| {
                stored.update(bytes);
                Ok(())
            })?;
            if sent != stored.finalize().as_slice() {
                return Err(io::Error::other("the stored object differs from what was sent"));
            }
            Ok(())
        });
        if uploaded.is_err() {
            // If this fails too, the marker remains, and a later `clean` tries again.
            drop(self.abort(&name, &marker.upload_id).and_then(|()| self.discard(&name)));
            return uploaded;
        }
        self.delete(&marker_file)
    }

    /// Uploads all parts and completes the upload. Returns the SHA-256 of the whole file.
    fn upload_parts(
        &self,
        file: &File,
        entry: &Entry,
        upload_id: &str,
        throttle: &Throttle,
    ) -> io::Result<Vec<u8>> {
        let (key, credentials) = (self.key(&entry.name.to_string()), Some(&self.credentials));
        let (mut etags, mut hash) = (Vec::new(), Sha256::new());
        for (number, (offset, len)) in (1..).zip(parts(entry.size_bytes)) {
            throttle.pass(len)?;
            let mut part = vec![0; len];
            file.read_exact_at(&mut part, offset)?;
            hash.update(&part);
            let url = self.bucket.upload_part(credentials, &key, number, upload_id);
            let request = Request::new(Method::PUT, url.sign(SIGNATURE_TTL)).body(part);
            let response = self.http.send(&request)?;
            let etag = response.headers().get(header::ETAG).and_then(|etag| etag.to_str().ok());
            etags.push(etag.ok_or_else(|| io::Error::other("S3 returned no ETag"))?.to_owned());
        }
        let etags = etags.iter().map(String::as_str);
        let complete = self.bucket.complete_multipart_upload(credentials, &key, upload_id, etags);
        let request = Request::new(Method::POST, complete.sign(SIGNATURE_TTL));
        self.http.send(&request.body(complete.body()))?;
        Ok(hash.finalize().to_vec())
    }

    /// Passes the object to `write`, one range at a time.
    pub(super) fn download(
        &self,
        entry: &Entry,
        throttle: &Throttle,
        mut write: impl FnMut(&[u8]) -> io::Result<()>,
    ) -> io::Result<()> {
        for (offset, len) in parts(entry.size_bytes) {
            throttle.pass(len)?;
            let last = offset + len as u64 - 1;
            let request = self.get(&entry.name.to_string()).range(offset, last);
            let body = self.http.send(&request)?.into_body();
            if body.len() != len {
                let message = format!("S3 returned {} bytes instead of {len}", body.len());
                return Err(io::Error::other(message));
            }
            write(&body)?;
        }
        Ok(())
    }

    /// Aborts abandoned uploads. One that was completed may be about to pass verification on a
    /// member that is cut off, so it is deleted only if `has_stored` says that a newer one exists.
    pub(super) fn clean(&self, job: &Job<'_>, has_stored: bool) -> io::Result<()> {
        let objects = self.objects()?;
        for marker_file in objects.keys() {
            let Some(file) = marker_file.strip_suffix(MARKER_SUFFIX) else { continue };
            let Some(name) = Name::parse(file) else { continue };
            if name.series != *job.series || (objects.contains_key(file) && !has_stored) {
                continue;
            }
            let Some(response) = unless_missing(self.http.send(&self.get(marker_file)))? else {
                continue;
            };
            let marker: Marker = serde_json::from_slice(response.body()).unwrap_or_default();
            let is_old = job.time_s.saturating_sub(name.time_s) > ABANDONED_AFTER_S;
            let is_superseded = job.is_scheduled && marker.is_scheduled && name.time_s < job.time_s;
            if is_old || is_superseded {
                self.abort(file, &marker.upload_id)?;
                self.discard(file)?;
                tracing::info!(file, "removed an interrupted backup");
            }
        }
        Ok(())
    }

    pub(super) fn delete(&self, file: &str) -> io::Result<()> {
        let key = self.key(file);
        let url = self.bucket.delete_object(Some(&self.credentials), &key).sign(SIGNATURE_TTL);
        unless_missing(self.http.send(&Request::new(Method::DELETE, url))).map(drop)
    }

    /// Deletes an unverified object, and then the marker that hides it.
    fn discard(&self, file: &str) -> io::Result<()> {
        self.delete(file)?;
        self.delete(&format!("{file}{MARKER_SUFFIX}"))
    }

    fn abort(&self, file: &str, upload_id: &str) -> io::Result<()> {
        if upload_id.is_empty() {
            return Ok(());
        }
        let key = self.key(file);
        let abort = self.bucket.abort_multipart_upload(Some(&self.credentials), &key, upload_id);
        let request = Request::new(Method::DELETE, abort.sign(SIGNATURE_TTL));
        unless_missing(self.http.send(&request)).map(drop)
    }

    fn put(&self, file: &str, body: Vec<u8>) -> io::Result<()> {
        let key = self.key(file);
        let url = self.bucket.put_object(Some(&self.credentials), &key).sign(SIGNATURE_TTL);
        self.http.send(&Request::new(Method::PUT, url).body(body)).map(drop)
    }

    fn get(&self, file: &str) -> Request {
        let key = self.key(file);
        let url = self.bucket.get_object(Some(&self.credentials), &key).sign(SIGNATURE_TTL);
        Request::new(Method::GET, url)
    }

    /// Returns the name and size of every object directly under the prefix.
    fn objects(&self) -> io::Result<BTreeMap<String, u64>> {
        let (mut objects, mut token) = (BTreeMap::new(), None::<String>);
        for _ in 0..PAGES_MAX {
            let mut list = self.bucket.list_objects_v2(Some(&self.credentials));
            list.with_prefix(self.prefix.as_str());
            list.with_delimiter("/");
            if let Some(token) = token {
                list.with_continuation_token(token);
            }
            let response = self.http.send(&Request::new(Method::GET, list.sign(SIGNATURE_TTL)))?;
            let page = ListObjectsV2::parse_response(&text(response.body()));
            let page = page.map_err(io::Error::other)?;
            for object in page.contents {
                if let Some(file) = object.key.strip_prefix(&self.prefix) {
                    objects.insert(file.to_owned(), object.size.unwrap_or(0));
                }
            }
            token = page.next_continuation_token;
            if token.is_none() {
                return Ok(objects);
            }
        }
        Err(io::Error::other("the prefix has too many objects; use one for backups only"))
    }

    fn key(&self, file: &str) -> String {
        format!("{}{file}", self.prefix)
    }
}

/// Returns the offset and length of each part of an object.
fn parts(size_bytes: u64) -> impl Iterator<Item = (u64, usize)> {
    let len = move |offset| usize::try_from(size_bytes - offset).unwrap_or(PART_BYTES);
    (0..size_bytes)
        .step_by(PART_BYTES)
        .map(move |offset: u64| (offset, len(offset).min(PART_BYTES)))
}

fn text(body: &Bytes) -> String {
    String::from_utf8_lossy(body).into_owned()
}

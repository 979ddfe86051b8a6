//! Counts the bodies that an HTTP/1.1 connection holds against the limits of its thread.

use std::{
    cell::{Cell, RefCell},
    rc::Rc,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
};

use bytes::Bytes;
use http_body_util::BodyExt as _;
use hyper::body::Body;

use crate::transport::{
    connection::{BufferUsage, BufferedBytes, Environment},
    limits::Limits,
    service::HttpBody,
};

pub(super) struct Buffers {
    thread: Rc<BufferUsage>,
    limits: Rc<Limits>,
    /// What the handler has read of the request. It is assumed to keep that until it responds.
    request_bytes: RefCell<Option<Arc<AtomicUsize>>>,
    /// The request's `Content-Length`.
    request_length: Cell<Option<u64>>,
    response_bytes: Cell<usize>,
    reported: Cell<BufferedBytes>,
}

impl Buffers {
    pub(super) fn new(environment: &Environment) -> Self {
        let (thread, limits) = (Rc::clone(&environment.buffered), Rc::clone(&environment.limits));
        let (request_bytes, request_length, response_bytes, reported) = Default::default();
        Self { thread, limits, request_bytes, request_length, response_bytes, reported }
    }

    pub(super) fn count_request(
        &self,
        body: impl Body<Data = Bytes, Error = std::io::Error> + Send + 'static,
    ) -> HttpBody {
        if body.size_hint().upper().is_some_and(|it| it <= self.limits.pressure_bytes_max as u64) {
            return body.boxed_unsync();
        }
        self.request_length.set(body.size_hint().exact());
        let bytes = Arc::clone(self.request_bytes.borrow_mut().insert(Arc::default()));
        let count = move |frame: &hyper::body::Frame<Bytes>| {
            bytes.fetch_add(frame.data_ref().map_or(0, Bytes::len), Relaxed);
        };
        body.inspect_frame(count).boxed_unsync()
    }

    /// The services bound large responses themselves. JSON is up to twice the size that they count.
    pub(super) fn count_response(&self, bytes: Option<u64>) {
        self.request_bytes.take();
        let bytes = bytes.and_then(|bytes| usize::try_from(bytes).ok());
        let small = bytes.filter(|bytes| *bytes <= 2 * self.limits.large_response_bytes);
        self.response_bytes.set(small.unwrap_or(0));
    }

    /// Returns whether the connection holds more than its thread can afford. `is_idle` means that
    /// its last response has been sent.
    pub(super) fn is_excessive(&self, is_idle: bool) -> bool {
        if is_idle {
            self.response_bytes.set(0);
        }
        let requests = self.request_bytes.borrow().as_ref().map_or(0, |bytes| bytes.load(Relaxed));
        let responses = self.response_bytes.get();
        let own = BufferedBytes { requests, responses, small_responses: responses };
        self.thread.http1.update(self.reported.replace(own), own);
        let (total, limits) = (self.thread.http1.get(), &self.limits);
        // A complete request may already be taking effect.
        let is_complete = self.request_length.get() == Some(requests as u64);
        !is_complete
            && own.requests > limits.pressure_bytes_max
            && total.requests > limits.thread_request_bytes_max
            || own.responses > limits.pressure_bytes_max
                && total.responses > limits.thread_response_bytes_max
    }
}

impl Drop for Buffers {
    fn drop(&mut self) {
        self.thread.http1.update(self.reported.get(), BufferedBytes::default());
    }
}

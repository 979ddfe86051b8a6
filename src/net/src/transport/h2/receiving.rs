//! The request message of a unary call that arrives in several frames.

use std::rc::Rc;

use bytes::Bytes;

use super::{
    super::service::Status,
    grpc::{self, Deframer},
    head::RequestHead,
};

pub(super) struct Receiving {
    pub head: Rc<RequestHead>,
    pub deframer: Deframer,
    pub message: Option<Bytes>,
    /// Bytes counted in the connection's buffered bytes.
    pub buffered: usize,
}

impl Receiving {
    pub(super) fn feed(&mut self, mut bytes: &[u8], end: bool) -> Result<(), Status> {
        while !bytes.is_empty() {
            if self.message.is_some() {
                return Err(grpc::multiple_messages());
            }
            self.message = self.deframer.next(&mut bytes)?;
        }
        match (end, self.deframer.is_at_boundary(), &self.message) {
            (true, false, _) => Err(grpc::truncated_message()),
            (true, true, None) => Err(grpc::no_message()),
            _ => Ok(()),
        }
    }

    pub(super) fn buffered_bytes(&self) -> usize {
        self.deframer.buffered_bytes() + self.message.as_ref().map_or(0, Bytes::len)
    }
}

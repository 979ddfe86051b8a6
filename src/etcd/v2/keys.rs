//! The `/v2/keys` endpoint.

use hyper::{Method, Response, StatusCode, header};
use tripod_net::transport::service::HttpBody;
use tripod_storage::v2::{Error, ErrorCode};

use super::{
    Head, V2,
    request::{self, KeyRequest},
    response, wait,
};
use crate::etcd::http::{
    body::{self, BodyError},
    context,
    form::{Form, is_form},
    response::json,
};

/// Worst-case expansion of form data, with every byte percent-encoded.
const FORM_EXPANSION: usize = 3;
/// Allowance for form fields other than the value.
const FORM_OVERHEAD_BYTES: usize = 64 << 10;

impl V2 {
    /// Serves a request for `key`.
    pub(super) async fn keys(
        &self,
        head: &Head<'_>,
        key: &[u8],
        mut body: HttpBody,
    ) -> Response<HttpBody> {
        let cluster_id = self.client.identity().cluster_id;
        let allowed = [Method::HEAD, Method::GET, Method::PUT, Method::POST, Method::DELETE];
        if !allowed.contains(head.method) {
            return response::method_not_allowed("HEAD,GET,PUT,POST,DELETE");
        }
        let parsed = match self.form(head, &mut body).await {
            Ok(form) => request::parse(head.method, key, &form),
            Err(cause) => Err(Error::new(ErrorCode::InvalidForm, cause)),
        };
        let parsed = match parsed {
            Ok(parsed) => parsed,
            Err(error) => return response::error(&error, Some(cluster_id)),
        };
        let (event, position, omit_nodes) = match parsed {
            KeyRequest::Wait { key, recursive, stream, index } => {
                return match self.client.v2_watch(&key, recursive, stream, index) {
                    Ok((watch, position)) => {
                        wait::serve(watch, stream, cluster_id, position, head.unsent)
                    }
                    Err(error) => response::failure(error, cluster_id),
                };
            }
            KeyRequest::Get { key, recursive, quorum } => {
                match self.client.v2_get(&key, recursive, quorum).await {
                    Ok((event, position)) => (event, position, false),
                    Err(error) => return response::failure(error, cluster_id),
                }
            }
            KeyRequest::Write { write, omit_nodes } => {
                let requested = context::requested_durability(head.headers)
                    .map(|durability| Box::new(self.client.with_durability(durability)));
                match requested.as_deref().unwrap_or(&self.client).v2_write(write).await {
                    Ok((event, position)) => {
                        let omit_nodes = omit_nodes && response::can_omit_nodes(event.action);
                        (event, position, omit_nodes)
                    }
                    Err(error) => return response::failure(error, cluster_id),
                }
            }
        };
        let status = if event.is_created() { StatusCode::CREATED } else { StatusCode::OK };
        let response = json(status, response::event_line(&event, omit_nodes));
        response::with_position(response, cluster_id, position)
    }

    /// Parses the form, with body fields taking precedence over the query. A body that is not a
    /// form is still read, so that a truncated request has no effect.
    ///
    /// # Errors
    /// Returns Go's error message.
    async fn form(&self, head: &Head<'_>, body: &mut HttpBody) -> Result<Form, String> {
        let mut form = Form::default();
        let is_read = head.method == Method::GET || head.method == Method::HEAD;
        let may_be_form = head.method == Method::PUT || head.method == Method::POST;
        let content_type = head.headers.get(header::CONTENT_TYPE).filter(|_| may_be_form);
        let result = match is_form(content_type.map_or(b"", |content_type| content_type.as_bytes()))
        {
            Ok(true) => self.body_fields(&mut form, body).await,
            Ok(false) if is_read => Ok(()),
            Ok(false) => {
                body::with_timeout(body::skip(body)).await.map_err(|error| error.to_string())
            }
            Err(error) => Err(error.to_owned()),
        };
        let query_result = form.add(head.uri.query().unwrap_or_default().as_bytes());
        result.and(query_result).map(|()| form)
    }

    async fn body_fields(&self, form: &mut Form, body: &mut HttpBody) -> Result<(), String> {
        let limit = self.max_request_bytes.saturating_mul(FORM_EXPANSION) + FORM_OVERHEAD_BYTES;
        match body::with_timeout(body::collect(body, limit)).await {
            Ok(text) => form.add(&text),
            Err(BodyError::TooLarge(_)) => {
                body::discard(body).await;
                Err("http: POST too large".to_owned())
            }
            Err(BodyError::Io(error)) => Err(error.to_string()),
        }
    }
}

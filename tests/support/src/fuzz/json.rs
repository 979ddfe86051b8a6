//! Decodes arbitrary JSON as an arbitrary message type. Accepted input must round-trip.

use tripod::json::{Documents, Schema};

/// Size limit of one document in these runs, in bytes.
const DOCUMENT_BYTES_MAX: usize = 1 << 20;

/// `choice` selects the message type.
pub fn run(choice: u8, text: &[u8]) {
    let schema = Schema::etcd();
    let messages: Vec<_> = schema.messages().collect();
    let message = messages[usize::from(choice) % messages.len()];

    let mut documents = Documents::new(DOCUMENT_BYTES_MAX);
    for chunk in text.chunks(7) {
        documents.push(chunk);
        while let Ok(Some(document)) = documents.next_document() {
            drop(schema.decode(message, &document));
        }
    }

    let Ok(decoded) = schema.decode(message, text) else { return };
    let mut encoded = Vec::new();
    schema.encode(message, &decoded.wire, &mut encoded).expect("decoded message should encode");
    let redecoded = schema.decode(message, &encoded).expect("encoded message should decode");
    let mut reencoded = Vec::new();
    schema.encode(message, &redecoded.wire, &mut reencoded).expect("decoded message should encode");
    assert_eq!(encoded, reencoded);
}

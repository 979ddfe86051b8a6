//! Embeds the OpenAPI schemas of the built-in types, from which `src/openapi.rs` builds documents.

use std::{
    hash::{DefaultHasher, Hash as _, Hasher as _},
    io::Write as _,
    path::Path,
};

use flate2::{Compression, GzBuilder};

use super::{Definitions, short_name};

/// Writes `definitions.gz`, with one line per type, and its hash.
pub(super) fn write(out: &Path, definitions: &Definitions) {
    // A fixed mtime keeps the output reproducible.
    let mut encoder = GzBuilder::new().mtime(0).write(Vec::new(), Compression::default());
    for (name, schema) in definitions {
        let line = format!("{} {name} {schema}\n", short_name(name));
        encoder.write_all(line.as_bytes()).expect("writing to a Vec cannot fail");
    }
    let bytes = encoder.finish().expect("writing to a Vec cannot fail");
    std::fs::write(out.join("definitions.gz"), &bytes).expect("failed to write to OUT_DIR");
    let mut hasher = DefaultHasher::new();
    bytes.hash(&mut hasher);
    super::write(&out.join("definitions.hash"), &hasher.finish().to_string());
}

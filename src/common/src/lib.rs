//! Text, files, tokens and small types that Tripod's crates share. This is not a stable API.

pub mod durability;
pub mod fs;
pub mod guarded;
pub mod idle;
pub mod jwt;
pub mod prometheus;
pub mod role;
pub mod table;
pub mod text;

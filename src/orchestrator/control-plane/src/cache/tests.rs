//! Tests for the watch cache.

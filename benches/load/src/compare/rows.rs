//! The benchmark matrix of a comparison, and filters over it.

use std::{collections::BTreeMap, fmt, str::FromStr};

use clap::ValueEnum;
use serde::Serialize;

use crate::plan::{Op, Protocol};

/// The quantity measured by a row.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum RowOp {
    /// Writes per second.
    Put,
    /// Linearizable reads per second.
    Get,
    /// Serializable reads per second.
    Serializable,
    /// Transactions per second.
    Txn,
    /// Requests per second with 50% reads and 50% writes.
    Mixed,
    /// Resident bytes after many writes.
    Memory,
    /// Server CPU per delivered event.
    Watch,
}

impl RowOp {
    /// Returns the workload if this is a throughput row.
    pub(super) fn load_op(self) -> Option<Op> {
        match self {
            Self::Put => Some(Op::Put),
            Self::Get => Some(Op::Get),
            Self::Serializable => Some(Op::Serializable),
            Self::Txn => Some(Op::Txn),
            Self::Mixed => Some(Op::Mixed),
            Self::Memory | Self::Watch => None,
        }
    }

    /// Returns the unit of the row's value and whether higher is better.
    pub(super) fn unit(self) -> (&'static str, bool) {
        match self {
            Self::Memory => ("bytes", false),
            Self::Watch => ("us CPU per event", false),
            _ => ("per second", true),
        }
    }
}

/// One configuration in the benchmark matrix.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize)]
pub struct Row {
    /// Cluster size.
    pub members: usize,
    /// Number of clients, each with one request in flight; 0 if not applicable.
    pub clients: usize,
    /// Client protocol.
    pub protocol: Protocol,
    /// The measured quantity.
    pub op: RowOp,
}

/// Rows that run in order against the same cluster instance.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Group {
    pub(super) members: usize,
    pub(super) rows: Vec<Row>,
}

impl fmt::Display for Group {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some(first) = self.rows.first() else { return Ok(()) };
        match first.op {
            RowOp::Memory => write!(f, "{} member(s), memory", self.members),
            RowOp::Watch => write!(f, "{} member(s), watch", self.members),
            _ => write!(f, "{} member(s), {} client(s)", self.members, first.clients),
        }
    }
}

/// Values for each dimension of the matrix. Unspecified dimensions keep their defaults.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Filter {
    members: Vec<usize>,
    clients: Vec<usize>,
    ops: Vec<RowOp>,
    protocols: Vec<Protocol>,
}

impl Default for Filter {
    fn default() -> Self {
        Self {
            members: vec![1, 3],
            clients: vec![1, 64, 256, 1000],
            ops: vec![RowOp::Put, RowOp::Get, RowOp::Serializable, RowOp::Memory, RowOp::Watch],
            protocols: vec![Protocol::Grpc, Protocol::Http],
        }
    }
}

/// An error parsing a [`Filter`].
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
#[error("invalid filter term {0:?}; example: members=1,clients=256,op=put,protocol=grpc")]
pub struct FilterError(String);

impl FromStr for Filter {
    type Err = FilterError;

    /// Parses comma-separated `name=value` pairs. Repeating a name selects several values.
    fn from_str(text: &str) -> Result<Self, FilterError> {
        let mut values_by_name: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
        for pair in text.split(',').map(str::trim).filter(|pair| !pair.is_empty()) {
            let (name, value) = pair.split_once('=').ok_or_else(|| FilterError(pair.into()))?;
            values_by_name.entry(name.trim()).or_default().push(value.trim());
        }
        let mut filter = Self::default();
        for (name, values) in values_by_name {
            match name {
                "members" => filter.members = parse_numbers(name, &values)?,
                "clients" => filter.clients = parse_numbers(name, &values)?,
                "op" => filter.ops = parse_enums(name, &values)?,
                "protocol" => filter.protocols = parse_enums(name, &values)?,
                _ => return Err(FilterError(name.into())),
            }
        }
        Ok(filter)
    }
}

fn parse_numbers(name: &str, values: &[&str]) -> Result<Vec<usize>, FilterError> {
    let number = |value: &&str| {
        let invalid = || FilterError(format!("{name}={value}"));
        value.parse().ok().filter(|&n: &usize| n > 0).ok_or_else(invalid)
    };
    values.iter().map(number).collect()
}

fn parse_enums<T: ValueEnum>(name: &str, values: &[&str]) -> Result<Vec<T>, FilterError> {
    let parse =
        |value: &&str| T::from_str(value, true).map_err(|_| FilterError(format!("{name}={value}")));
    values.iter().map(parse).collect()
}

/// Groups the selected rows by cluster instance. Load rows with the same member and client counts
/// share a cluster, with writes before reads. Memory and watch rows (single-member gRPC only) each
/// get their own.
pub(super) fn groups(filter: &Filter) -> Vec<Group> {
    let mut groups = vec![];
    for &members in &filter.members {
        for &clients in &filter.clients {
            let rows: Vec<Row> = filter
                .protocols
                .iter()
                .flat_map(|&protocol| {
                    let ops = filter.ops.iter().filter(|op| op.load_op().is_some());
                    ops.map(move |&op| Row { members, clients, protocol, op })
                })
                .collect();
            if !rows.is_empty() {
                groups.push(Group { members, rows });
            }
        }
    }
    let non_load_ops = filter.ops.iter().filter(|op| op.load_op().is_none());
    if filter.members.contains(&1) && filter.protocols.contains(&Protocol::Grpc) {
        groups.extend(non_load_ops.map(|&op| Group {
            members: 1,
            rows: vec![Row { members: 1, clients: 0, protocol: Protocol::Grpc, op }],
        }));
    }
    groups
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_filter_selects_full_matrix() {
        let groups = groups(&Filter::default());
        assert_eq!(groups.len(), 2 * 4 + 2);
        assert_eq!(groups.iter().map(|g| g.rows.len()).sum::<usize>(), 48 + 2);
    }

    #[test]
    fn filter_selects_rows() {
        let filter: Filter = "members=1, clients=256,op=put,protocol=grpc".parse().unwrap();
        let want = Row { members: 1, clients: 256, protocol: Protocol::Grpc, op: RowOp::Put };
        assert_eq!(groups(&filter), [Group { members: 1, rows: vec![want] }]);
        let filter: Filter = "op=put,op=get,clients=7,members=3".parse().unwrap();
        assert_eq!(groups(&filter)[0].rows.len(), 4);
        let filter: Filter = "op=memory".parse().unwrap();
        assert_eq!(groups(&filter).len(), 1);
        let filter: Filter = "op=memory,members=3".parse().unwrap();
        assert!(groups(&filter).is_empty());
    }

    #[test]
    fn rejects_invalid_filter() {
        for text in ["members", "members=0", "members=x", "op=sing", "colour=red", "clients=-1"] {
            assert!(text.parse::<Filter>().is_err(), "{text}");
        }
    }
}

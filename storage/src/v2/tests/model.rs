//! Applies random changes to the tree and to a naive model, and compares results and contents.

use proptest::prelude::*;

use super::*;

#[derive(Clone, Debug, PartialEq)]
struct ModelNode {
    path: String,
    /// `None`: a directory.
    value: Option<String>,
    modified: u64,
    created: u64,
    expires: Option<i64>,
}

/// A flat list of nodes, searched linearly.
#[derive(Clone, Debug, Default)]
struct Model {
    nodes: Vec<ModelNode>,
    index: u64,
}

type WriteResult = Result<(Option<ModelNode>, Option<ModelNode>), u16>;

impl Model {
    fn get(&self, path: &str) -> Option<&ModelNode> {
        self.nodes.iter().find(|node| node.path == path)
    }

    fn lookup(&self, path: &str) -> Result<ModelNode, u16> {
        let parts: Vec<&str> = path.split('/').skip(1).collect();
        for upto in 1..=parts.len() {
            let prefix = format!("/{}", parts[..upto].join("/"));
            match self.get(&prefix) {
                None => return Err(100),
                Some(node) if upto < parts.len() && node.value.is_some() => return Err(104),
                Some(_) => {}
            }
        }
        Ok(self.get(path).unwrap().clone())
    }

    fn drop_tree(&mut self, path: &str) {
        let prefix = format!("{path}/");
        self.nodes.retain(|node| node.path != path && !node.path.starts_with(&prefix));
    }

    fn add(
        &mut self,
        path: &str,
        value: Option<String>,
        expires: Option<i64>,
    ) -> Result<ModelNode, u16> {
        let parts: Vec<&str> = path.split('/').skip(1).collect();
        let mut missing = Vec::new();
        for upto in 1..parts.len() {
            let prefix = format!("/{}", parts[..upto].join("/"));
            match self.get(&prefix) {
                Some(node) if node.value.is_some() => return Err(104),
                Some(_) => {}
                None => missing.push((prefix, None, None)),
            }
        }
        missing.push((path.to_owned(), value, expires));
        for (path, value, expires) in missing {
            let (modified, created) = (self.index + 1, self.index + 1);
            self.nodes.push(ModelNode { path, value, modified, created, expires });
        }
        Ok(self.nodes.last().unwrap().clone())
    }

    fn rewrite(&mut self, path: &str, write: &Write, value: &str) -> (ModelNode, ModelNode) {
        let index = self.index + 1;
        let node = self.nodes.iter_mut().find(|node| node.path == path).unwrap();
        let before = node.clone();
        if let Some(old) = &mut node.value {
            if !write.refresh {
                value.clone_into(old);
            }
            node.modified = index;
        }
        node.expires = write.expires_ns;
        (ModelNode { modified: index, ..node.clone() }, before)
    }

    fn write(&mut self, write: &Write) -> WriteResult {
        let path = std::str::from_utf8(&write.key).unwrap();
        let text = |value: &Bytes| String::from_utf8(value.to_vec()).unwrap();
        let check = |node: &ModelNode, condition: &Condition| {
            let value = node.value.clone().ok_or(102_u16)?;
            let ok = (condition.value.is_empty() || text(&condition.value) == value)
                && (condition.index == 0 || condition.index == node.modified);
            if ok { Ok(()) } else { Err(101_u16) }
        };
        let result = match &write.op {
            Op::Set { dir, value } => {
                let old = match self.lookup(path) {
                    Err(100) if !write.refresh => None,
                    found => Some(found?),
                };
                let mut value = text(value);
                if let Some(old) = &old {
                    let old = old.value.clone().ok_or(102_u16)?;
                    if write.refresh {
                        value = old;
                    }
                    self.drop_tree(path);
                }
                (self.add(path, (!dir).then_some(value), write.expires_ns)?, old)
            }
            Op::Create { dir, value, unique } => {
                let path =
                    if *unique { format!("{path}/{:020}", self.index + 1) } else { path.into() };
                if self.lookup(&path).is_ok() {
                    return Err(105);
                }
                (self.add(&path, (!dir).then(|| text(value)), write.expires_ns)?, None)
            }
            Op::Update { value } => {
                if self.lookup(path)?.value.is_none() && !value.is_empty() {
                    return Err(102);
                }
                let (new, old) = self.rewrite(path, write, &text(value));
                (new, Some(old))
            }
            Op::CompareAndSwap { value, condition } => {
                check(&self.lookup(path)?, condition)?;
                let (new, old) = self.rewrite(path, write, &text(value));
                (new, Some(old))
            }
            Op::Delete { dir, recursive } => {
                let old = self.lookup(path)?;
                let prefix = format!("{path}/");
                let has_children = self.nodes.iter().any(|node| node.path.starts_with(&prefix));
                if old.value.is_none() && !dir && !recursive {
                    return Err(102);
                }
                if has_children && !recursive {
                    return Err(108);
                }
                self.drop_tree(path);
                (ModelNode { value: None, modified: self.index + 1, ..old.clone() }, Some(old))
            }
            Op::CompareAndDelete { condition } => {
                let old = self.lookup(path)?;
                check(&old, condition)?;
                self.drop_tree(path);
                (ModelNode { value: None, modified: self.index + 1, ..old.clone() }, Some(old))
            }
        };
        self.index += 1;
        Ok((Some(result.0), result.1))
    }

    fn expire(&mut self, cutoff: i64) {
        loop {
            let due = self.nodes.iter().filter_map(|node| Some((node.expires?, node.path.clone())));
            let Some((expires, path)) = due.min() else { return };
            if expires > cutoff {
                return;
            }
            self.drop_tree(&path);
            self.index += 1;
        }
    }

    fn sorted(&self) -> Vec<ModelNode> {
        let mut nodes = self.nodes.clone();
        nodes.sort_by(|a, b| a.path.cmp(&b.path));
        nodes
    }
}

fn text(bytes: &Bytes) -> String {
    String::from_utf8(bytes.to_vec()).unwrap()
}

fn to_model_node(view: &NodeView) -> ModelNode {
    ModelNode {
        path: text(&view.key),
        value: view.value.as_ref().map(text),
        modified: view.modified,
        created: view.created,
        expires: view.expires_ns,
    }
}

/// Returns all nodes from a recursive listing. The test uses no hidden keys.
fn contents(tree: &Tree) -> Vec<ModelNode> {
    fn walk(view: &NodeView, all: &mut Vec<ModelNode>) {
        for node in &view.nodes {
            all.push(to_model_node(node));
            walk(node, all);
        }
    }
    let mut all = Vec::new();
    walk(&tree.get(b"/", true, NOW).unwrap().node, &mut all);
    all.sort_by(|a, b| a.path.cmp(&b.path));
    all
}

pub(super) fn any_write() -> impl Strategy<Value = Write> {
    let key = "(/[ab-]){1,3}";
    let value = prop::sample::select(vec!["", "1", "2"]).prop_map(b);
    let condition = (prop::sample::select(vec!["", "1", "2"]).prop_map(b), 0_u64..20)
        .prop_map(|(value, index)| Condition { value, index: index.saturating_sub(8) });
    let op = prop_oneof![
        6 => (prop::bool::weighted(0.2), value.clone())
            .prop_map(|(dir, value)| Op::Set { dir, value }),
        2 => (any::<bool>(), value.clone(), prop::bool::weighted(0.3))
            .prop_map(|(dir, value, unique)| Op::Create { dir, value, unique }),
        2 => value.clone().prop_map(|value| Op::Update { value }),
        2 => (value, condition.clone())
            .prop_map(|(value, condition)| Op::CompareAndSwap { value, condition }),
        2 => (any::<bool>(), prop::bool::weighted(0.3))
            .prop_map(|(dir, recursive)| Op::Delete { dir, recursive }),
        1 => condition.prop_map(|condition| Op::CompareAndDelete { condition }),
    ];
    let expires = prop::option::weighted(0.3, 1..20_i64);
    (key, op, expires, prop::bool::weighted(0.1)).prop_map(|(key, op, expires, refresh)| Write {
        key: key.into(),
        op,
        expires_ns: expires.map(|s| NOW + s * S),
        refresh,
        now_ns: NOW,
    })
}

pub(super) fn any_change() -> impl Strategy<Value = Change> {
    prop_oneof![
        12 => any_write().prop_map(Change::Write),
        1 => (0..20_i64).prop_map(|s| Change::Expire { cutoff_ns: NOW + s * S }),
    ]
}

proptest! {
    #[test]
    fn tree_matches_model(
        changes in prop::collection::vec(any_change(), 1..60),
    ) {
        let mut tree = Tree::default();
        let mut model = Model { index: FIRST_INDEX, ..Model::default() };
        for change in &changes {
            match change {
                Change::Expire { cutoff_ns } => {
                    tree.expire(*cutoff_ns);
                    model.expire(*cutoff_ns);
                }
                Change::Write(write) => {
                    let got = tree.write(write);
                    let got = got.map(|event| {
                        (Some(to_model_node(&event.node)), event.prev.as_ref().map(to_model_node))
                    });
                    let got = got.map_err(|error| error.code.describe().0);
                    let mut want = model.write(write);
                    let is_delete =
                        matches!(write.op, Op::Delete { .. } | Op::CompareAndDelete { .. });
                    if let Ok((Some(node), _)) = &mut want && is_delete {
                        node.expires = None;
                    }
                    prop_assert_eq!(got, want, "{:?}", write);
                }
            }
            prop_assert_eq!(tree.index(), model.index);
            prop_assert_eq!(contents(&tree), model.sorted());
            let due = model.nodes.iter().filter_map(|node| node.expires).min();
            prop_assert_eq!(tree.next_deadline_ns(), due);
        }
        for index in FIRST_INDEX + 1..=tree.index() {
            prop_assert!(tree.history.events.contains_key(&index), "every index has its event");
        }
    }
}

//! Cache keys, and the ids of the trees that steps yield.
//!
//! Each execution of a step gets a random id. The id of a tree is derived from the executions of
//! all its layers, and the key of a step includes the id of its base. A cached layer is therefore
//! only ever found on top of the very layers that it was made on. Files that a step reads from
//! other trees enter the key by their content. No key depends on a path, a time or a machine.

use crate::graph::{BaseImage, Copy, CopySource, Mount, NodeId, Op};
use oci::Digest;
use serde::Serialize;

/// The version of the key scheme. Raise it when a step would give another layer than before.
const VERSION: u32 = 1;

/// Files that a step reads from another node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Input<'a> {
    pub from: NodeId,
    pub selector: Selector<'a>,
}

/// The rule that selects the files of an [`Input`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Selector<'a> {
    /// A source of COPY or ADD.
    Pattern(&'a str, &'a Copy),
    /// The source of a mount.
    Path(&'a str),
}

/// Returns the node to which `op` adds a layer.
#[must_use]
pub fn base(op: &Op) -> Option<NodeId> {
    match op {
        Op::Run(run) => Some(run.base),
        Op::Copy(copy) => Some(copy.base),
        Op::Workdir(workdir) => Some(workdir.base),
        Op::Scratch | Op::Image(_) | Op::Context(_) | Op::Http(_) | Op::Git(_) => None,
    }
}

/// Returns the base of `op` if its layer depends on it. A layer of `--link` does so only to look up
/// the names of `--chown`.
#[must_use]
pub fn needed_base(op: &Op) -> Option<NodeId> {
    let is_numeric = |owner: &str| owner.bytes().all(|byte| byte.is_ascii_digit() || byte == b':');
    match op {
        Op::Copy(copy) if copy.is_linked() && copy.chown.as_deref().is_none_or(is_numeric) => None,
        _ => base(op),
    }
}

/// Returns the inputs of `op` in the order of its sources or mounts.
#[must_use]
pub fn inputs(op: &Op) -> Vec<Input<'_>> {
    match op {
        Op::Run(run) => run.mounts.iter().filter_map(mount_input).collect(),
        Op::Copy(copy) => copy.sources.iter().filter_map(|source| source_input(source, copy)).collect(),
        Op::Scratch | Op::Image(_) | Op::Context(_) | Op::Http(_) | Op::Git(_) | Op::Workdir(_) => Vec::new(),
    }
}

/// Returns the input of a bind mount, or the seed of a cache mount.
#[must_use]
pub fn mount_input(mount: &Mount) -> Option<Input<'_>> {
    match mount {
        Mount::Bind { from, source, .. } | Mount::Cache { seed: Some((from, source)), .. } => {
            Some(Input { from: *from, selector: Selector::Path(source) })
        }
        Mount::Cache { seed: None, .. }
        | Mount::Tmpfs { .. }
        | Mount::Secret { .. }
        | Mount::Ssh { .. }
        | Mount::Script { .. } => None,
    }
}

fn source_input<'a>(source: &'a CopySource, copy: &'a Copy) -> Option<Input<'a>> {
    match source {
        CopySource::Files { from, pattern, .. } => {
            Some(Input { from: *from, selector: Selector::Pattern(pattern, copy) })
        }
        CopySource::Heredoc { .. } => None,
    }
}

/// Returns the key of a step. `base` is the id of its [`needed_base`], and `contents` has the
/// content digest of each of its [`inputs`].
#[must_use]
pub fn step(op: &Op, base: Option<&Digest>, contents: &[Digest]) -> Digest {
    hash("step", &(canonical(op), base, contents))
}

/// Returns the key of a download or a checkout with the given content.
#[must_use]
pub fn download(content: &Digest) -> Digest {
    hash("download", content)
}

/// Returns the key under which the content digest of input number `index` of `op` is remembered.
/// `tree` is the id of the tree that the input reads.
#[must_use]
pub fn selection(op: &Op, index: usize, tree: &Digest) -> Digest {
    hash("selection", &(canonical(op), index, tree))
}

/// Returns the id of the empty tree.
#[must_use]
pub fn empty_tree() -> Digest {
    hash("image", &[(); 0])
}

/// Returns the id of an image's tree. It depends on neither the name nor the compression.
#[must_use]
pub fn image_tree(image: &BaseImage) -> Digest {
    hash("image", &image.layers.iter().map(|(_, diff_id)| diff_id).collect::<Vec<_>>())
}

/// Returns the id of the tree that has the layer of `execution` on top of the tree `base`.
#[must_use]
pub fn stacked_tree(base: &Digest, execution: &Digest) -> Digest {
    hash("tree", &(base, execution))
}

/// Returns `op` without the positions of other nodes, which differ between Dockerfiles.
fn canonical(op: &Op) -> Op {
    let mut op = op.clone();
    let none = NodeId(0);
    match &mut op {
        Op::Run(run) => {
            run.base = none;
            for mount in &mut run.mounts {
                if let Mount::Bind { from, .. } | Mount::Cache { seed: Some((from, _)), .. } = mount {
                    *from = none;
                }
            }
        }
        Op::Copy(copy) => {
            copy.base = none;
            for source in &mut copy.sources {
                if let CopySource::Files { from, .. } = source {
                    *from = none;
                }
            }
        }
        Op::Workdir(workdir) => workdir.base = none,
        Op::Scratch | Op::Image(_) | Op::Context(_) | Op::Http(_) | Op::Git(_) => {}
    }
    op
}

fn hash(domain: &str, value: &impl Serialize) -> Digest {
    Digest::sha256(&serde_json::to_vec(&(VERSION, domain, value)).expect("keys have no maps"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn copy(base: usize, from: usize, link: bool, chown: Option<&str>) -> Op {
        Op::Copy(Copy {
            base: NodeId(base),
            sources: vec![CopySource::Files { from: NodeId(from), pattern: "a".into(), unpack: false }],
            destination: "/a".into(),
            chown: chown.map(String::from),
            chmod: None,
            exclude: Vec::new(),
            parents: false,
            link,
        })
    }

    #[test]
    fn a_key_depends_on_base_and_content_but_not_on_positions() {
        let one = Digest::sha256(b"1");
        let two = Digest::sha256(b"2");
        let key = step(&copy(1, 2, false, None), Some(&one), &[one]);
        assert_eq!(key, step(&copy(7, 9, false, None), Some(&one), &[one]));
        assert_ne!(key, step(&copy(1, 2, false, None), Some(&two), &[one]));
        assert_ne!(key, step(&copy(1, 2, false, None), Some(&one), &[two]));
        assert_ne!(key, step(&copy(1, 2, false, Some("1")), Some(&one), &[one]));
    }

    #[test]
    fn a_linked_layer_needs_its_base_only_for_names() {
        assert_eq!(needed_base(&copy(1, 2, true, None)), None);
        assert_eq!(needed_base(&copy(1, 2, true, Some("10:20"))), None);
        assert_eq!(needed_base(&copy(1, 2, true, Some("web"))), Some(NodeId(1)));
        assert_eq!(needed_base(&copy(1, 2, false, None)), Some(NodeId(1)));
    }
}

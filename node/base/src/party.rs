//! Maps callers to the parties of [`serve::limiter`], and names a party to another node.

use crate::tables::shared::PROJECTS;
use access::{Rights, Role};
use p2p::Mesh;
use serve::limiter::Party;
use std::io;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

/// The first byte of a stream. Version 1 had no header, and began with a frame of kind 0.
const STREAM_VERSION: u8 = 2;

/// Returns the party whose share a caller uses. Each set of projects is a party of its own, so a
/// project cannot tie a stranger to its used-up share by adding the stranger as a member.
pub fn party(rights: &Rights) -> Party {
    match rights.mesh {
        Some(Role::Operator) => Party::Operators,
        Some(Role::Reader) => Party::Readers,
        None => Party::of_projects(rights.projects.keys()),
    }
}

/// Returns the party of an object of which at most the name is known.
pub async fn of_name(mesh: &Mesh, name: Option<&str>) -> Party {
    let Ok(projects) = PROJECTS.ids_below(mesh, "").await else { return Party::Unknown };
    let Some(name) = name else { return if projects.is_empty() { Party::Operators } else { Party::Unknown } };
    projects.into_iter().find(|project| access::rights::owns(project, name)).map_or(Party::Operators, Party::Project)
}

/// Tells another node whose work a stream carries: the version, two bytes of length, and a name.
pub async fn send(stream: &mut (impl AsyncWrite + Unpin), party: &Party) -> io::Result<()> {
    let name = party.name();
    let length = u16::try_from(name.len()).map_err(io::Error::other)?;
    let bytes = [&[STREAM_VERSION][..], &length.to_be_bytes()[..], name.as_bytes()].concat();
    stream.write_all(&bytes).await?;
    stream.flush().await
}

/// Reverses [`send`].
pub async fn receive(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Party> {
    if stream.read_u8().await? != STREAM_VERSION {
        return Err(io::Error::other("the nodes use different versions of this stream; run the same build on both"));
    }
    let length = stream.read_u16().await?;
    let mut name = vec![0_u8; usize::from(length)];
    stream.read_exact(&mut name).await?;
    Ok(Party::named(&String::from_utf8_lossy(&name)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_stream_names_its_party_before_its_content() {
        let shop = Party::Project("shop".to_owned());
        let mut bytes = Vec::<u8>::new();
        send(&mut bytes, &shop).await.unwrap();
        bytes.push(7);
        let mut rest = bytes.as_slice();
        assert_eq!(receive(&mut rest).await.unwrap(), shop);
        assert_eq!(rest, [7]);
        assert!(receive(&mut [0_u8; 8].as_slice()).await.is_err(), "version 1 is refused");
    }
}

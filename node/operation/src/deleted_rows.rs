//! Bounds the tombstones that the members of a project can leave in the table.

use access::Rights;
use access::rights::owns;
use client::Problem;
use p2p::Mesh;
use p2p::table::{Key, Table};

/// Maximum number of a project's deleted rows in one table. Each stays for a day or more.
const DELETED_MAX: usize = if cfg!(test) { 200 } else { 20_000 };

/// Returns the project whose share a write of `name` uses. The writes of operators use none.
pub fn charged<'a>(rights: &'a Rights, name: &str) -> Option<&'a str> {
    rights.project_of(name).filter(|_| !rights.is_operator())
}

/// Fails for a member if the project that owns `name` has too many deleted rows in `table`.
pub async fn check_deleted(mesh: &Mesh, rights: &Rights, table: Table, name: &str) -> Result<(), Problem> {
    let Some(project) = charged(rights, name) else { return Ok(()) };
    let owner = project.to_owned();
    let is_own = move |id: &str| owns(&owner, name_in(table, id));
    if mesh.count_deleted(table, is_own).await? >= DELETED_MAX {
        return Err(Problem::refused(format!(
            "cannot add {name}: project {project} has deleted {DELETED_MAX} such objects, which the mesh \
             remembers for a day or more; try again later"
        )));
    }
    Ok(())
}

/// Returns the part of a row's id that begins with the name of its object.
fn name_in(table: Table, id: &str) -> &str {
    let leading_parts = match table {
        Table::SECRET | Table::CONFIG | Table::ROUTE => 1,
        Table::REGISTRATION | Table::ACCEPTED_RISK => 2,
        _ => 0,
    };
    id.splitn(leading_parts + 1, '/').last().unwrap_or(id)
}

/// Applies [`check_deleted`] to a row that is neither present nor deleted.
pub(crate) async fn check_new_row(mesh: &Mesh, rights: &Rights, key: &Key) -> Result<(), Problem> {
    let name = name_in(key.table, &key.id);
    if charged(rights, name).is_none()
        || mesh.get(key.clone()).await?.is_some()
        || mesh.was_deleted(key.clone()).await?
    {
        return Ok(());
    }
    check_deleted(mesh, rights, key.table, name).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_deleted_row_counts_for_the_owner_of_its_name() {
        let rows = [
            (Table::KV, "a/b"),
            (Table::ROUTE, "route/a"),
            (Table::SECRET, "data/a/b/0"),
            (Table::REGISTRATION, "n/service/a"),
        ];
        assert!(rows.into_iter().all(|(table, id)| owns("a", name_in(table, id))));
    }

    #[tokio::test]
    async fn many_deleted_rows_stop_only_new_names_of_their_project() {
        let folder = tempfile::tempdir().unwrap();
        let mesh = Mesh::start(testnode::options(folder.path()).mesh).await.unwrap();
        let mut writes = Vec::new();
        for number in 0..DELETED_MAX {
            for body in [Some(p2p::table::Body(vec![b'1'])), None] {
                writes.push(mesh.begin(Key::global(Table::KV, format!("a/{number}")), body).await.unwrap());
            }
        }
        futures::future::try_join_all(writes).await.unwrap();
        let projects = ["a", "b"].map(|name| (name.to_owned(), access::ProjectRole::Developer)).into();
        let member = Rights { mesh: None, projects };
        let operator = Rights { mesh: Some(access::Role::Operator), ..member.clone() };
        let cases =
            [(&member, "a/new", false), (&member, "a/0", true), (&member, "b/new", true), (&operator, "a/new", true)];
        for (rights, name, passes) in cases {
            assert_eq!(check_new_row(&mesh, rights, &Key::global(Table::KV, name)).await.is_ok(), passes, "{name}");
        }
    }
}

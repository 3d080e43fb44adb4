//! Tests the rules of the directory by applying planned writes.

use super::*;
use crate::ProjectRole::{Administrator, Developer, Viewer};
use crate::caller::{Credential, Limit, Session, Subject};
use crate::{Rights, Role};

impl Directory {
    fn apply(&mut self, plan: impl FnOnce(&Self) -> Result<Vec<Write>, Refusal>) {
        let mut rows = self.rows.clone();
        for Write { key, value } in plan(self).unwrap() {
            rows.remove(&key);
            rows.extend(value.map(|value| (key, value)));
        }
        *self = Self::from_rows(rows);
    }

    fn rights_at(&self, subject: &Subject, now_ms: u64) -> Option<Rights> {
        self.caller(&Credential::of(subject.clone()), now_ms).map(|caller| caller.rights)
    }
}

/// `root` administers the mesh, `anna` the project `test`, and `ben` develops there.
fn team() -> Directory {
    let mut directory = Directory::default();
    for (name, role) in [("root", Some(Role::Operator)), ("anna", None), ("ben", None)] {
        directory.apply(|it| it.create_user(name, "hash".into(), role, 0));
    }
    directory.apply(|it| it.create_project("test", Limits::default(), false, 0));
    directory.apply(|it| it.set_member("test", "anna", Administrator, 5));
    directory.apply(|it| it.set_member("test", "ben", Developer, 5));
    directory
}

#[test]
fn the_last_administrator_stays() {
    let mut it = team();
    it.apply(|it| it.set_member("test", "ben", Administrator, 5));
    it.apply(|it| it.update_user("ben", Some(Role::Operator), true));
    let attempts = [
        it.remove_user("root"),
        it.update_user("root", Some(Role::Reader), false),
        it.update_user("root", Some(Role::Operator), true),
        it.remove_member("test", "anna"),
        it.set_member("test", "anna", Developer, 5),
    ];
    assert!(attempts.iter().all(|result| matches!(result, Err(Refusal::Conflict(_)))), "{attempts:?}");
    it.apply(|it| it.update_user("ben", Some(Role::Operator), false));
    it.apply(|it| it.remove_user("root"));
    it.apply(|it| it.remove_user("anna"));
}

#[test]
fn a_project_neither_captures_nor_keeps_a_user_that_it_adds() {
    let mut it = team();
    it.apply(|it| it.create_project("a", Limits::default(), false, 0));
    it.apply(|it| it.set_member("a", "ben", Viewer, 1));
    it.apply(|it| it.set_member("a", "ben", Administrator, 6));
    it.apply(|it| it.set_member("test", "ben", Administrator, 7));
    assert_eq!(it.first_project("ben"), Some("test"));
    it.apply(|it| it.remove_user("ben"));
}

#[test]
fn a_new_object_of_an_old_name_inherits_nothing_even_if_rows_survive() {
    let mut it = team();
    let (robot, writes) = it.create_robot("test", "ci", Developer, 10, 0).unwrap();
    let (token, more) = it.create_token("ben", "laptop", None, 0).unwrap();
    it.apply(|_| Ok([writes, more, vec![Write::put("trust", &serde_json::json!({}))]].concat()));
    let job = it.job_subject("job", "trust", "test", Administrator);
    let subjects =
        [it.token_subject(&robot), job, it.token_subject(&token), it.user_subject("ben")].map(Option::unwrap);
    for subject in &subjects {
        assert_eq!(it.rights_at(subject, 9).unwrap().role_for("test_db"), Some(Developer));
    }
    assert_eq!(it.rights_at(&subjects[0], 10), None);

    it.apply(|_| Ok(vec![Write::delete("user/ben")]));
    it.apply(|it| it.create_user("ben", "hash".into(), None, 0));
    assert_eq!(it.rights("ben"), Some(Rights::default()));
    it.apply(|_| Ok(vec![Write::delete("project/test")]));
    it.apply(|it| it.create_project("test", Limits::default(), false, 0));
    assert_eq!(it.rights("anna"), Some(Rights::default()));
    assert!(subjects.iter().all(|subject| it.rights_at(subject, 0).is_none()));
}

#[test]
fn removals_leave_no_rows() {
    let mut it = team();
    it.apply(|it| Ok(it.create_robot("test", "ci", Viewer, 10, 0)?.1));
    it.apply(|it| Ok(it.create_token("ben", "laptop", None, 0)?.1));
    it.apply(|it| it.remove_user("ben"));
    it.apply(|it| it.remove_project("test"));
    assert!(it.rows.keys().eq(["login/anna", "login/root", "user/anna", "user/root"]));
}

#[test]
fn sessions_end_by_expiry_logout_a_new_password_and_disabling() {
    let it = team();
    let session = Session { id: "s".into(), key: "k".into(), expires_ms: 10, limit: Limit::Login };
    let credential = Credential { subject: it.user_subject("ben").unwrap(), session: Some(session.clone()) };
    assert!(it.caller(&credential, 9).is_some() && it.caller(&credential, 10).is_none());
    for writes in
        [it.end_session("ben", &session, 0), it.set_password("ben", "new".into()), it.update_user("ben", None, true)]
    {
        let mut it = it.clone();
        it.apply(|_| writes);
        it.apply(|it| it.update_user("ben", None, false));
        assert_eq!(it.caller(&credential, 0), None);
    }
}

#[test]
fn projects_share_no_names_hosts_or_ports() {
    let mut it = team();
    let limits = |host: &str, ports: &str| Limits {
        hosts: vec![host.to_owned()],
        ports: vec![ports.parse().unwrap()],
        ..Limits::default()
    };
    it.apply(|it| it.create_project("a-b", limits("*.a.example", "80-89"), false, 0));
    for name in ["", "test", "test-x", "a", "shoal", "shoal-x", "X", "x.y", "x/y", "x-", "x--y", "1", "é"] {
        assert!(it.create_project(name, Limits::default(), false, 0).is_err(), "{name}");
    }
    for (host, ports) in [("x.a.example", "1"), ("*.example", "1"), ("*", "1"), ("x", "89-90"), ("x", "2-1")] {
        assert!(it.set_limits("test", limits(host, ports)).is_err(), "{host} {ports}");
    }
    assert!(it.set_limits("test", limits("xa.example", "90")).is_ok());
    assert_eq!(["a-b/c", "a-bc", "a"].map(|name| it.owner(name).is_some()), [true, false, false]);

    // The other side of a partition has created a project that owns the same names.
    it.apply(|_| Directory::default().create_project("test-x", Limits::default(), false, 0));
    assert_eq!(it.rights("anna"), Some(Rights::default()));
}

#[test]
fn a_provider_cannot_take_a_name_and_its_users_end_with_it() {
    let mut it = team();
    let login = |name: &str, subject: &str| ProviderLogin {
        name: name.to_owned(),
        origin: Origin { document: "provider".into(), subject: format!("https://a {subject}") },
        groups: ["qa".to_owned()].into(),
    };
    let provider = serde_json::json!({"issuer": {"url": "https://a"}, "client_id": "", "scopes": [],
        "name_claim": "", "groups_claim": ""});
    it.apply(|_| Ok(vec![Write::put("provider", &provider)]));
    it.apply(|it| it.set_member("test", "group:qa", Viewer, 5));
    it.apply(|it| it.record_login(&login("cleo", "1"), 0));
    assert_eq!(it.rights("cleo").unwrap().role_for("test"), Some(Viewer));
    assert!(it.record_login(&login("cleo", "2"), 0).is_err() && it.record_login(&login("root", "1"), 0).is_err());
    it.apply(|_| Ok(vec![Write::delete("provider")]));
    assert_eq!(it.rights("cleo"), None);
}

#[test]
fn rows_of_a_newer_release_grant_nothing_and_keep_their_fields() {
    let mut rows = team().rows;
    rows.get_mut("user/root").unwrap()["v"] = 2.into();
    rows.get_mut("user/ben").unwrap()["new"] = 1.into();
    rows.insert("user/odd".into(), Value::Null);
    let mut it = Directory::from_rows(rows);
    assert_eq!((it.rights("root"), it.unreadable.len()), (None, 2));
    it.apply(|it| it.update_user("ben", None, true));
    assert_eq!(it.rows["user/ben"]["new"], 1);
}

#[test]
fn a_reset_and_a_removal_win_over_later_changes_on_the_other_side() {
    let mut it = team();
    let other = it.clone();
    let state = |it: &Directory| (it.logins["ben"].hash.clone().unwrap(), it.rights("ben").unwrap().role_for("test"));
    it.apply(|it| it.reset_password("ben", "reset".into()));
    it.apply(|it| it.remove_member("test", "ben"));
    it.apply(|_| other.set_password("ben", "stolen".into()));
    it.apply(|_| other.set_member("test", "ben", Administrator, 5));
    assert_eq!(state(&it), ("reset".to_owned(), None));
    it.apply(|it| it.set_password("ben", "own".into()));
    it.apply(|it| it.set_member("test", "ben", Viewer, 5));
    assert_eq!(state(&it), ("own".to_owned(), Some(Viewer)));
}

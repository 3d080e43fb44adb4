//! Tests of the return of a project's services to earlier specs.

use super::own_context;
use crate::operations::confine;
use operation::Call;
use service::{ServiceRow, ServiceSpec};
use testnode::Bench;
use testnode::samples::{create, spec};

fn confined(name: &str, project_id: &str) -> ServiceSpec {
    let mut spec = ServiceSpec { name: name.to_owned(), ..spec("a:1", 0) };
    spec.template.container.networks.push(container::NetworkRef::None);
    spec.template.container.labels.insert(service::PROJECT_ID_LABEL.to_owned(), project_id.to_owned());
    confinement::adopt("shop", &mut spec);
    spec
}

#[tokio::test]
async fn a_rollback_brings_back_neither_an_earlier_project_nor_a_relaxed_safeguard() {
    let bench = Bench::start().await;
    let row = bench.call(create(spec("a:1", 0))).await.unwrap().service;
    let deployed = [ServiceRow { spec: confined("shop_web", "new"), ..row }];
    let call = Call::of_controller("test");
    let check = async |specs: &[ServiceSpec]| {
        confine::check_rollback(&own_context(&bench), &call, ("shop", specs), &deployed).await
    };
    let mut earlier = [confined("shop_web", "old"), confined("shop_db", "old"), confined("shop_api", "older")];
    confine::take_projects(&mut earlier, &deployed);
    assert_eq!(earlier[1].project_id(), Some("new"));
    check(&earlier[..2]).await.unwrap();
    let refusal = check(&earlier[..]).await.unwrap_err().to_string();
    assert!(refusal.contains("an earlier project"), "{refusal}");

    earlier[0].template.container.cap_add.push("NET_RAW".to_owned());
    let refusal = check(&earlier[..2]).await.unwrap_err().to_string();
    assert!(refusal.contains("remove NET_RAW"), "{refusal}");
}

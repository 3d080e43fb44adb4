//! Tests of the types in which results reach an API.

use super::*;

#[tokio::test]
async fn no_form_of_an_answer_shows_a_reader_a_password() {
    let bench = Bench::start().await;
    let mut spec = spec("a:1", 0);
    spec.template.container.env.push("PASSWORD=hunter2".to_owned());
    bench.call(create(spec)).await.unwrap();
    for role in [Role::Reader, Role::Operator] {
        let caller = Principal { rights: access::Rights::of(role), ..operator("me") };
        let answer = async || bench.context.answer(&caller, request::ServiceList).await.unwrap();
        let rows = request::Rows { table: "service".to_owned(), prefix: None, watch: true };
        let mut events = bench.context.watch_rows(&caller, rows, None).await.unwrap();
        for text in [
            String::from_utf8(answer().await.into_bytes()).unwrap(),
            format!("{:?}", answer().await.into_value().unwrap()),
            format!("{:?}", events.next().await),
        ] {
            assert!(text.contains("PASSWORD"), "{text}");
            assert_eq!(text.contains("hunter2"), role == Role::Operator, "{text}");
        }
    }
}

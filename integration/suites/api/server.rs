//! Tests the server itself: its socket, its lifetime, versions, and clients that misbehave.

use crate::rig::Api;

#[test]
fn the_server_answers() {
    assert_eq!(Api::start().get("/v1.41/_ping").expect(200).body, "OK");
}

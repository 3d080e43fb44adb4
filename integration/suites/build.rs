//! Tests `shoal build` and the tools that use it.

#[path = "build/cache.rs"]
mod cache;
#[path = "build/clients.rs"]
mod clients;
#[path = "mesh/rig.rs"]
#[expect(dead_code, reason = "the mesh suite uses the rest")]
mod cluster;
#[path = "build/command.rs"]
mod command;
#[path = "build/compose.rs"]
mod compose;
#[path = "build/copy.rs"]
mod copy;
#[path = "build/export.rs"]
mod export;
#[path = "build/hostile.rs"]
mod hostile;
#[path = "build/language.rs"]
mod language;
#[path = "build/mesh.rs"]
mod mesh;
#[path = "build/project.rs"]
mod project;
#[path = "api/rig.rs"]
#[expect(dead_code, reason = "the api suite uses the rest")]
mod rig;
#[path = "build/run.rs"]
mod run;
#[path = "build/running.rs"]
mod running;
#[path = "build/sources.rs"]
mod sources;
#[path = "build/store.rs"]
mod store;

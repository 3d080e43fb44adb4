//! The endpoints for the registry and its repositories.
//!
//! They describe the mesh's registry if it is enabled, and otherwise the repositories that
//! `shoal image serve` keeps on this host. Repositories are named in the query, because their names
//! contain slashes.

use crate::endpoint::endpoints;
use crate::view::{Done, RegistryGarbage, RegistryView, RepositoryView, RetentionView, StackImages, TagView};

endpoints! {
    list repository_endpoints;

    /// Get the registry's address and the storage that each project uses
    RegistryStatus: Viewer[*] GET "/v1/registry" => RegistryView;

    /// List or search the registry's repositories
    RepositoryList: Viewer[*] GET "/v1/registry/repositories" => Vec<RepositoryView>, {
        /// Only repositories whose name contains this text
        search: Option<String>,
    };

    /// Delete a repository with all of its images
    ///
    /// Fails if it has an immutable tag.
    RepositoryRemove: Administrator[repository] DELETE "/v1/registry/repositories" => Done, {
        /// The repository's name, such as `shop/api`
        repository: String,
        /// Delete even what a service runs or can roll back to
        force: bool,
    } where needs_member: true;

    /// List the tags of a repository, the newest first
    TagList: Viewer[repository] GET "/v1/registry/tags" => Vec<TagView>, {
        /// The repository's name, such as `shop/api`
        repository: String,
    };

    /// Delete a tag
    ///
    /// The image stays available by its digest until retention deletes it.
    TagRemove: Developer[repository] DELETE "/v1/registry/tags" => Done, {
        /// The repository's name, such as `shop/api`
        repository: String,
        /// The tag
        tag: String,
        /// Delete even what a service runs or can roll back to
        force: bool,
    } where needs_member: true;

    /// Apply a project's retention rules
    ///
    /// Images that a service runs or can roll back to stay, and so do their signatures.
    RetentionRun: Administrator[project] POST "/v1/registry/retention" => RetentionView, {
        /// The project (default: all that have rules)
        project: Option<String>,
        /// Only list the tags and images that would be deleted
        dry_run: bool,
    } where needs_member: true;

    /// Free the space of deleted images
    ///
    /// Clients may push meanwhile.
    RegistryCollect: Operator POST "/v1/registry/gc" => RegistryGarbage where needs_member: true;
}

endpoints! {
    list registry_endpoints;

    /// Serve a registry on all members
    ///
    /// Adds an HTTP route for the host name. Clients sign in with the mesh's accounts.
    RegistryEnable: Operator PUT "/v1/registry" => RegistryView, {
        /// The registry's host name, such as `registry.example.com`
        host: String,
        /// Serve HTTP without TLS, which exposes passwords to the network
        plain_http: bool,
        /// Also be a pull-through cache for these registries, separated by commas
        cache: Option<String>,
        /// The size of each member's cache in bytes; 20 GiB if absent
        cache_bytes: Option<u64>,
        /// Stop taking images with an earlier host name from this registry
        forget_former_hosts: bool,
    } where needs_member: true;

    /// List the images that services run or can roll back to
    ///
    /// `shoal image serve` asks before its retention deletes anything.
    RegistryInUse: Operator GET "/v1/registry/in-use" => Vec<String> where needs_member: true;

    /// Get the place and the platforms for the images that `shoal deploy` builds for a stack
    StackImagesGet(name): Developer[name] GET "/v1/stacks/{name}/images" => StackImages where needs_member: true;

    /// Delete the earlier images that `shoal deploy` has built for a stack
    ///
    /// The last three of each service stay, and so do those that a service runs or can roll back
    /// to.
    StackImagesPrune(name): Developer[name] DELETE "/v1/stacks/{name}/images" => Done where needs_member: true;

    /// Stop serving the registry
    ///
    /// Its images stay stored, and services can still use them.
    RegistryDisable: Operator DELETE "/v1/registry" => Done where needs_member: true;
}

//! The build cache: its part of `GET /system/df`, and `POST /build/prune`.

use crate::context::Context;
use crate::error::ApiError;
use crate::request::Request;
use crate::response::Response;
use builder::host::cache::{self, Item, Kind, Prune};
use serde_json::{Value, json};
use std::time::{SystemTime, UNIX_EPOCH};
use text::error::chain;

/// Returns docker's documents of the cache's items, and their total size in bytes.
pub(crate) fn usage(context: &Context) -> Result<(Value, u64), ApiError> {
    let items = cache::list(&context.engine).map_err(|error| ApiError::internal(&error))?;
    Ok((items.iter().map(document).collect(), items.iter().map(|item| item.size).sum()))
}

/// Enforces the cache's limit after images were removed. A failure does not undo the removal.
pub(super) fn enforce_limit(context: &Context) {
    if let Err(error) = cache::enforce_limit(&context.engine) {
        tracing::warn!("{}", error.with_causes());
    }
}

/// Handles `POST /build/prune`.
pub(super) fn prune(context: &Context, request: &mut Request) -> Result<Response, ApiError> {
    let size = |key| Ok::<_, ApiError>(request.number::<u64>(key)?.filter(|bytes| *bytes > 0));
    if size("min-free-space")?.is_some() {
        return Err(ApiError::not_implemented("min-free-space is not supported: use max-used-space"));
    }
    let keep_bytes = size("keep-storage")?.max(size("reserved-space")?).max(size("max-used-space")?);
    let mut options = Prune { all: request.flag("all"), keep_bytes, ..Prune::default() };
    for filter in request.filters()? {
        options.add_filter(&filter).map_err(|error| ApiError::bad_request(chain(&error)))?;
    }
    let removed = cache::prune(&context.engine, &options).map_err(|error| ApiError::internal(&error))?;
    let ids: Vec<_> = removed.iter().map(|item| &item.id).collect();
    let bytes: u64 = removed.iter().map(Item::reclaimable).sum();
    Ok(Response::json(&json!({"CachesDeleted": ids, "SpaceReclaimed": bytes})))
}

fn document(item: &Item) -> Value {
    let time = |time: SystemTime| {
        let nanos = time.duration_since(UNIX_EPOCH).unwrap_or_default().as_nanos();
        text::time::rfc3339(nanos.try_into().unwrap_or_default())
    };
    json!({
        "ID": item.id,
        "Type": match item.kind {
            Kind::Step => "regular",
            Kind::CacheMount => "exec.cachemount",
        },
        "Description": item.description,
        "InUse": item.in_use,
        "Shared": item.shared,
        "Size": item.size,
        "CreatedAt": time(item.created),
        "LastUsedAt": time(item.last_used),
        // shoal does not count the uses of an item.
        "UsageCount": 1,
    })
}

//! Pagination of lists. A client passes `limit`, and continues with `after` set to the last key that it
//! received.

use std::{fmt::Display, num::NonZeroUsize, ops::Bound, str::FromStr};

use axum::{
    http::HeaderValue,
    response::{IntoResponse, Response},
};
use model::{
    ApiError, BadValue,
    api::{NEXT_HEADER, POSITION_HEADER, STALE_HEADER},
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{
    answer::Answer,
    labels::Selector,
    signature::{Signature, SignaturePart},
};

/// The value of `resume` that asks for a snapshot.
pub(crate) const FROM_SNAPSHOT: &str = "0";

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct ListQuery {
    /// Most objects in the answer; for tasks, slots. If more follow, the header `netd-next` has the value for `after`.
    limit: Option<NonZeroUsize>,
    /// The list begins after this name or id.
    pub(crate) after: Option<String>,
    /// Conditions that must all hold, separated by commas: `KEY`, `!KEY`, `KEY=VALUE`, `KEY!=VALUE`.
    #[serde(default)]
    #[schemars(with = "String")]
    pub(crate) label: Selector,
}

impl ListQuery {
    pub(crate) fn limit(&self) -> usize {
        self.limit.map_or(usize::MAX, NonZeroUsize::get)
    }

    /// Parses the parameter `after` as a key of the list.
    pub(crate) fn after<K: FromStr<Err = BadValue>>(&self) -> Result<Option<K>, BadValue> {
        self.after.as_deref().map(str::parse).transpose()
    }

    /// Takes one page from `entries`. Also returns the page's last key if more entries follow.
    pub(crate) fn take<K: Display, V>(
        &self,
        mut entries: impl Iterator<Item = (K, V)>,
    ) -> (Vec<(K, V)>, Option<String>) {
        let page: Vec<_> = entries.by_ref().take(self.limit()).collect();
        let has_more = page.len() == self.limit() && entries.next().is_some();
        let next = match page.last() {
            Some((key, _)) if has_more => Some(key.to_string()),
            _ => None,
        };
        (page, next)
    }
}

/// Returns the range of all keys after `key`, or the full range without one.
pub(crate) fn range_after<K>(key: Option<K>) -> (Bound<K>, Bound<K>) {
    (key.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded)
}

/// A part of a list. Its body is a plain array.
pub(crate) struct Page<T> {
    pub(crate) items: Vec<T>,
    /// The value of `after` for the next page. `None` on the last page.
    pub(crate) next: Option<String>,
    /// The position to watch from, or the reason why the list is stale.
    pub(crate) position: Result<String, ApiError>,
}

impl<T: Serialize> IntoResponse for Page<T> {
    fn into_response(self) -> Response {
        add_page_headers(Answer(self.items).into_response(), self.next, self.position)
    }
}

/// Adds the headers of a [`Page`]. Not generic, so that it compiles once for all lists.
fn add_page_headers(mut response: Response, next: Option<String>, position: Result<String, ApiError>) -> Response {
    if let Some(next) = next {
        insert_if_valid(&mut response, NEXT_HEADER, next);
    }
    match position {
        Ok(position) => insert_if_valid(&mut response, POSITION_HEADER, position),
        Err(e) => insert_if_valid(&mut response, STALE_HEADER, e.message),
    }
    response
}

fn insert_if_valid(response: &mut Response, name: &'static str, value: String) {
    if let Ok(value) = HeaderValue::try_from(value) {
        response.headers_mut().insert(name, value);
    }
}

impl<T: JsonSchema> SignaturePart for Page<T> {
    fn describe(signature: &mut Signature) {
        Answer::<Vec<T>>::describe(signature);
        signature.paged = true;
    }
}

//! Lists, read page by page.

use hyper::{Method, body::Bytes};
use model::{
    ApiError,
    api::{NEXT_HEADER, POSITION_HEADER},
};
use serde::de::DeserializeOwned;

use super::{Client, header_text};

/// Objects in one answer.
const PAGE: usize = 500;

/// All pages of a list.
#[derive(Debug, Clone)]
pub struct List<T> {
    /// Sorted by name or id.
    pub items: Vec<T>,
    /// For [`Watch::resume_from`](crate::Watch::resume_from): the watch then has every change since the first page.
    pub position: Option<String>,
}

impl Client {
    /// Reads all pages of a list, such as `/v1/services?label=tier=db`.
    pub async fn list<T: DeserializeOwned>(&self, path: &str) -> Result<List<T>, ApiError> {
        let first = format!("{path}{}limit={PAGE}", if path.contains('?') { '&' } else { '?' });
        let (mut items, mut headers): (Vec<T>, _) = self.exchange(Method::GET, &first, Bytes::new()).await?;
        let position = header_text(&headers, POSITION_HEADER);
        while let Some(after) = header_text(&headers, NEXT_HEADER) {
            let page: Vec<T>;
            (page, headers) = self
                .exchange(Method::GET, &format!("{first}&after={after}"), Bytes::new())
                .await?;
            items.extend(page);
        }
        Ok(List { items, position })
    }
}

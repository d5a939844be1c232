//! Reads paginated lists. Each response names the cursor of the next page in a header, except the last one.

use hyper::{Method, body::Bytes};
use model::{
    ApiError,
    api::{NEXT_HEADER, POSITION_HEADER},
};
use serde::de::DeserializeOwned;

use super::{BoxFuture, Client, JsonResponse};

/// The number of objects that one request asks for.
const PAGE_SIZE: usize = 500;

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
        let mut page = self.fetch_page(path, None).await?;
        let position = page.header(POSITION_HEADER);
        let mut items: Vec<T> = page.decode()?;

        while let Some(cursor) = page.header(NEXT_HEADER) {
            page = self.fetch_page(path, Some(&cursor)).await?;
            items.extend(page.decode::<Vec<T>>()?);
        }
        Ok(List { items, position })
    }

    /// Requests the page that follows `cursor`, or the first page.
    fn fetch_page(&self, path: &str, cursor: Option<&str>) -> BoxFuture<'_, Result<JsonResponse, ApiError>> {
        let separator = if path.contains('?') { '&' } else { '?' };
        let path = match cursor {
            Some(cursor) => format!("{path}{separator}limit={PAGE_SIZE}&after={cursor}"),
            None => format!("{path}{separator}limit={PAGE_SIZE}"),
        };
        Box::pin(async move { self.exchange(Method::GET, &path, Bytes::new()).await })
    }
}

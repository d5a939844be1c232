//! A mock of Consul's documented HTTP API: sessions with `Behavior: delete`, key acquisition and `recurse`.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
};

use axum::{
    Json, Router,
    body::Bytes,
    extract::{Path, Query, State},
    http::StatusCode,
    routing::{get, put},
};
use base64::{Engine, engine::general_purpose::STANDARD};
use serde_json::{Value, json};

#[derive(Default)]
pub(super) struct MockConsul {
    pub(super) sessions: BTreeMap<String, Value>,
    pub(super) keys: BTreeMap<String, (Vec<u8>, Option<String>)>,
    pub(super) next: u32,
    pub(super) has_no_leader: bool,
}

pub(super) type SharedMock = Arc<Mutex<MockConsul>>;

/// Returns the address of a new mock, and its state.
pub(super) async fn start_consul() -> (String, SharedMock) {
    let mock = SharedMock::default();
    let router = Router::new()
        .route("/v1/session/create", put(create))
        .route("/v1/session/renew/{id}", put(renew))
        .route("/v1/session/destroy/{id}", put(destroy))
        .route("/v1/kv/{*key}", get(list).put(acquire).delete(delete))
        .layer(axum::middleware::from_fn(key_names))
        .with_state(mock.clone());
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap().to_string();
    tokio::spawn(async move { axum::serve(listener, router).await });
    (addr, mock)
}

/// Consul 1.21.5 takes keys of `^[a-zA-Z0-9,_./\\-?&=]+$` alone.
async fn key_names(request: axum::extract::Request, next: axum::middleware::Next) -> axum::response::Response {
    let path = request.uri().path();
    match path
        .chars()
        .all(|c| c.is_ascii_alphanumeric() || ",_./-?&=".contains(c))
    {
        true => next.run(request).await,
        false => axum::response::IntoResponse::into_response(StatusCode::INTERNAL_SERVER_ERROR),
    }
}

async fn create(State(consul): State<SharedMock>, body: Bytes) -> Result<Json<Value>, StatusCode> {
    let asked: Value = serde_json::from_slice(&body).map_err(|_| StatusCode::BAD_REQUEST)?;
    let mut consul = consul.lock().unwrap();
    consul.next += 1;
    let id = session_id(consul.next);
    consul.sessions.insert(id.clone(), asked);
    Ok(Json(json!({ "ID": id })))
}

async fn renew(State(consul): State<SharedMock>, Path(id): Path<String>) -> Result<Json<Value>, StatusCode> {
    let consul = consul.lock().unwrap();
    if consul.has_no_leader {
        return Err(StatusCode::INTERNAL_SERVER_ERROR);
    }
    let session = consul.sessions.get(&id).ok_or(StatusCode::NOT_FOUND)?;
    Ok(Json(json!([{ "ID": id, "TTL": session["TTL"] }])))
}

/// The id of the mock's session with this number, counted from 1.
pub(super) fn session_id(number: u32) -> String {
    format!("adf4238a-882b-9ddc-4a9d-{number:012}")
}

pub(super) fn end_session(consul: &mut MockConsul, id: &str) {
    consul.sessions.remove(id);
    consul.keys.retain(|_, (_, holder)| holder.as_deref() != Some(id));
}

async fn destroy(State(consul): State<SharedMock>, Path(id): Path<String>) -> Json<bool> {
    end_session(&mut consul.lock().unwrap(), &id);
    Json(true)
}

async fn acquire(
    State(consul): State<SharedMock>,
    Path(key): Path<String>,
    Query(q): Query<BTreeMap<String, String>>,
    body: Bytes,
) -> Json<bool> {
    let mut consul = consul.lock().unwrap();
    let session = q.get("acquire").cloned();
    let held = consul.keys.get(&key).and_then(|(_, s)| s.clone());
    let good = session.as_ref().is_some_and(|s| consul.sessions.contains_key(s)) && (held.is_none() || held == session);
    if good {
        consul.keys.insert(key, (body.to_vec(), session));
    }
    Json(good)
}

async fn delete(State(consul): State<SharedMock>, Path(key): Path<String>) -> Json<bool> {
    consul.lock().unwrap().keys.remove(&key);
    Json(true)
}

async fn list(State(consul): State<SharedMock>, Path(prefix): Path<String>) -> Result<Json<Value>, StatusCode> {
    let consul = consul.lock().unwrap();
    let found: Vec<Value> = consul
        .keys
        .iter()
        .filter(|(k, _)| k.starts_with(&prefix))
        .map(|(k, (v, s))| json!({ "Key": k, "Value": STANDARD.encode(v), "Session": s, "Flags": 0 }))
        .collect();
    if found.is_empty() {
        Err(StatusCode::NOT_FOUND)
    } else {
        Ok(Json(found.into()))
    }
}

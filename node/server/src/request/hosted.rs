//! The part of a node's state that belongs to its application.

use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};

use hearthdb_store::backend::{Catalog, LaterReleases};
use hearthdb_store::schema::TableDeclaration;
use parking_lot::RwLock;
use prometheus::Registry;
use tokio::runtime::Handle;

use crate::request::declared_indexes::DeclaredIndexes;
use crate::runtime::RoleRuntime;
use crate::status::application_health::ApplicationHealth;
use crate::status::jobs::Jobs;
use crate::status::search_indexes::SearchIndexes;
use crate::status::service::ProgramReporter;
use crate::status::table_scans::TableScans;

/// Returns the releases that are newer than this node's, given the value of `hearth/releases/builds`.
pub type ReleaseTest = Box<dyn Fn(&[u8]) -> LaterReleases + Send + Sync>;

/// The last read of the catalog and of `hearth/releases/builds`.
#[derive(Clone)]
pub(crate) struct CachedCatalog {
    /// `None` if it is too large.
    pub(crate) catalog: Option<Arc<Catalog>>,
    pub(crate) later_releases: LaterReleases,
    /// The revision of `hearth/releases/builds`, or 0 if that did not exist.
    pub(crate) builds_revision: u64,
    /// The revision of the read, and the number of entries in the catalog.
    pub(crate) revision: u64,
    pub(crate) tables: u64,
}

/// The application on this node.
pub struct HostedApplication {
    /// The runtime of its handlers and jobs.
    pub runtime: Handle,
    pub role_runtime: RoleRuntime,
    /// Whether its setup, or the preparation of its tables, has yet to finish.
    pub is_setting_up: AtomicBool,
    pub health: ApplicationHealth,
    /// Its tables, whose Rust types check the rows that an operator writes.
    pub tables: RwLock<Vec<TableDeclaration>>,
    pub(crate) catalog: RwLock<Option<CachedCatalog>>,
    /// `None` for a program without a release. Held while `catalog` is written.
    pub(crate) release_test: RwLock<Option<ReleaseTest>>,
    pub indexes: DeclaredIndexes,
    pub table_scans: TableScans,
    pub search_indexes: SearchIndexes,
    pub jobs: Jobs,
    /// Its part of the OpenAPI document, set at startup if it has one.
    pub openapi: OnceLock<&'static str>,
    /// Set at startup if it has `/local_program`.
    pub program: OnceLock<ProgramReporter>,
}

impl HostedApplication {
    /// Tells typed writes how to recognize that a newer release has started.
    pub fn set_release_test(&self, test: ReleaseTest) {
        *self.release_test.write() = Some(test);
        *self.catalog.write() = None;
    }

    pub(super) fn register(runtime: Handle, registry: &Registry) -> prometheus::Result<Self> {
        Ok(Self {
            runtime,
            role_runtime: RoleRuntime::default(),
            tables: RwLock::default(),
            catalog: RwLock::default(),
            release_test: RwLock::default(),
            is_setting_up: AtomicBool::new(false),
            health: ApplicationHealth::register(registry)?,
            indexes: DeclaredIndexes::default(),
            table_scans: TableScans::register(registry)?,
            search_indexes: SearchIndexes::register(registry)?,
            jobs: Jobs::register(registry)?,
            openapi: OnceLock::new(),
            program: OnceLock::new(),
        })
    }
}

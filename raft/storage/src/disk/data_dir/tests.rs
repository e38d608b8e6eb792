use std::fs;
use std::os::unix::fs::PermissionsExt;

use hearthdb_state::command::level::{LEVEL_7, LEVEL_LATEST};
use hearthdb_state::types::member::Member;
use tempfile::TempDir;

use super::*;

fn identity() -> Identity {
    Identity {
        cluster_id: 0xabc,
        node_id: 1,
        name: "n1".into(),
        initial_members: vec![(1, Member::new("n1", "h:1"))],
        pending_members: vec![],
        feature_level: LEVEL_7,
    }
}

#[test]
fn inherited_descriptor_does_not_keep_directory_locked() {
    let path = tempfile::tempdir().unwrap();
    let dir = DataDir::lock(path.path()).unwrap();
    let _inherited = dir.lock.try_clone().unwrap();
    drop(dir);
    DataDir::lock(path.path()).unwrap();
}

#[track_caller]
fn assert_refused(path: &Path, name: &str, reason: &str) {
    let error = DataDir::open(path, name).unwrap_err().to_string();
    assert!(error.contains(reason), "{error}");
}

#[test]
fn golden_file() {
    let json = identity().to_json();
    assert_eq!(
        json.split_whitespace().collect::<String>(),
        concat!(
            r#"{"format":7,"cluster_id":"00000000000000000000000000000abc","node_id":1,"#,
            r#""name":"n1","#,
            r#""initial_members":[{"id":1,"name":"n1","peer":"h:1"}],"to_found":[]}"#
        )
    );
    assert_eq!(Identity::from_json(&json).unwrap(), identity());
}

#[test]
fn directory_is_exclusive_to_one_node() {
    let parent = TempDir::new().unwrap();
    let path = parent.path().join("data");
    let (dir, found) = DataDir::open(&path, "n1").unwrap();
    assert_eq!(found, None);
    assert_refused(&path, "n1", "in use by another process");
    dir.write_identity(&identity()).unwrap();
    drop(dir);
    assert_eq!(DataDir::open(&path, "n1").unwrap().1, Some(identity()));
    assert_refused(&path, "n2", "belongs to node n1, not to n2");
}

#[tokio::test]
async fn waits_for_directory_to_be_released() {
    let parent = TempDir::new().unwrap();
    let path = parent.path().join("data");
    wait_for_data_dir(&path, Duration::MAX).await;
    assert!(!path.exists());
    let (dir, _) = DataDir::open(&path, "n1").unwrap();
    wait_for_data_dir(&path, Duration::from_millis(1)).await;
    assert!(DataDir::open(&path, "n1").is_err());
    let release = async {
        tokio::task::yield_now().await;
        drop(dir);
    };
    tokio::join!(wait_for_data_dir(&path, Duration::MAX), release);
    DataDir::open(&path, "n1").unwrap();
}

#[test]
fn leaves_unrelated_directory_untouched() {
    let dir = TempDir::new().unwrap();
    fs::write(dir.path().join("notes.txt"), "mine").unwrap();
    assert_refused(dir.path(), "n1", "is not empty (found \"notes.txt\")");
    let names: Vec<_> = fs::read_dir(dir.path()).unwrap().map(|e| e.unwrap().file_name()).collect();
    assert_eq!(names, ["notes.txt"]);

    assert_refused(&dir.path().join("notes.txt"), "n1", "notes.txt: Not a directory");
}

#[test]
fn identity_that_was_copied_in_is_not_overwritten() {
    for new in [Identity { cluster_id: 7, ..identity() }, Identity { node_id: 200, ..identity() }] {
        let path = TempDir::new().unwrap();
        let (dir, _) = DataDir::open(path.path(), "n1").unwrap();
        fs::write(path.path().join(IDENTITY_FILE), identity().to_json()).unwrap();
        assert!(dir.write_identity(&new).unwrap_err().to_string().contains("were copied"));
        drop(dir);
        assert_eq!(read_identity(path.path()).unwrap(), Some(identity()));
    }
}

#[test]
fn ignores_system_entries() {
    let dir = TempDir::new().unwrap();
    for name in ["lost+found", ".snapshot", ".Trash-1000"] {
        fs::create_dir(dir.path().join(name)).unwrap();
    }
    for name in [".nfs00000000001", ".DS_Store"] {
        fs::write(dir.path().join(name), "").unwrap();
    }
    assert_eq!(DataDir::open(dir.path(), "n1").unwrap().1, None);
}

#[test]
fn directory_is_accessible_only_to_owner() {
    let mode = |path: &Path| fs::metadata(path).unwrap().permissions().mode() & 0o777;
    let parent = TempDir::new().unwrap();
    let (new, existing) = (parent.path().join("new"), parent.path().join("existing"));
    fs::create_dir(&existing).unwrap();
    fs::set_permissions(&existing, fs::Permissions::from_mode(0o755)).unwrap();
    for path in [new, existing] {
        DataDir::open(&path, "n1").unwrap();
        assert_eq!(mode(&path), 0o700);
    }
}

#[tokio::test]
async fn copy_repairs_any_bit_of_the_identity() {
    let identity = || Identity { feature_level: LEVEL_LATEST, ..identity() };
    let path = TempDir::new().unwrap();
    let dir = Arc::new(DataDir::open(path.path(), "n1").unwrap().0);
    dir.subdirectory(LOG_DIR).unwrap();
    dir.write_identity(&identity()).unwrap();
    for name in [IDENTITY_FILE, IDENTITY_COPY_FILE] {
        let file = path.path().join(name);
        let good = fs::read(&file).unwrap();
        for bit in 0..good.len() * 8 {
            let mut bytes = good.clone();
            bytes[bit / 8] ^= 1 << (bit % 8);
            fs::write(&file, &bytes).unwrap();
            let found = read_identity(path.path()).unwrap();
            assert_eq!(found, Some(identity()), "{name}, bit {bit}");
        }
        let was_corrupt = dir.repair_identity(&identity()).await.unwrap();
        assert_eq!(was_corrupt, name == IDENTITY_FILE);
        assert_eq!(fs::read(&file).unwrap(), good);
    }
}

#[test]
fn newer_identity_is_named_whatever_its_members() {
    let dir = TempDir::new().unwrap();
    let level = LEVEL_LATEST + 1;
    fs::write(dir.path().join(IDENTITY_FILE), format!(r#"{{"format":{level},"zone":1}}"#)).unwrap();
    assert_refused(dir.path(), "n1", &format!("feature level {level} is not supported"));
}

#[test]
fn corrupt_identity_is_not_replaced() {
    let cases: [&[u8]; 5] = [b"", b"{}", b"{\"format\":9}", b"null", b"{\"name\":\"\xee1\"}"];
    for content in cases {
        let dir = TempDir::new().unwrap();
        fs::write(dir.path().join(IDENTITY_FILE), content).unwrap();
        assert_refused(dir.path(), "n1", "cannot determine its identity");
        assert_eq!(fs::read(dir.path().join(IDENTITY_FILE)).unwrap(), content);
    }
}

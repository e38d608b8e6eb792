//! The value types of settings: how each is parsed, and how it is written as TOML.

use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use bytesize::ByteSize;
use hearthdb_monitoring::logs::{LogFormat, check_level};
use hearthdb_server::addresses::{parse_address, parse_name};
use hearthdb_state::types::member::{Member, MemberRole};
use ipnet::IpNet;
use toml::Value;

use crate::backups::location::BackupLocation;

/// A value that can be written to the configuration file.
pub(super) trait ToToml {
    /// Returns the TOML value, or `None` if the setting is unset.
    fn toml_value(&self) -> Option<Value>;
}

/// Implements the TOML conversion for each listed type.
macro_rules! impl_to_toml {
    ($($type:ty: |$value:ident| $toml:expr;)*) => {
        $(impl ToToml for $type {
            fn toml_value(&self) -> Option<Value> {
                let $value = self;
                Some(Value::from($toml))
            }
        })*
    };
}

impl_to_toml! {
    bool: |value| *value;
    f64: |number| *number;
    u32: |number| *number;
    u64: |number| i64::try_from(*number).unwrap_or(i64::MAX);
    usize: |number| i64::try_from(*number).unwrap_or(i64::MAX);
    ByteSize: |size| format_size(size.as_u64());
    Duration: |time| humantime::format_duration(*time).to_string();
    String: |text| text.clone();
    PathBuf: |path| path.display().to_string();
    BackupLocation: |location| location.to_string();
    Bootstrap: |mode| match mode {
        Bootstrap::Auto => "auto",
        Bootstrap::Manual => "manual",
        Bootstrap::IgnoreBackups => "ignore-backups",
    };
    IpNet: |network| network.to_string();
    LogFormat: |format| format.to_string();
    MemberRole: |role| match role { MemberRole::Voter => "voter", MemberRole::Learner => "learner" };
    InitialCluster: |members| members.to_string();
}

impl<T: ToToml> ToToml for Option<T> {
    fn toml_value(&self) -> Option<Value> {
        self.as_ref().and_then(T::toml_value)
    }
}

impl<T: ToToml> ToToml for Vec<T> {
    fn toml_value(&self) -> Option<Value> {
        Some(Value::Array(self.iter().filter_map(T::toml_value).collect()))
    }
}

/// Formats a size in the largest unit that divides it exactly, such as `4GiB`, or else as a number
/// of bytes.
fn format_size(bytes: u64) -> String {
    let units = [(1 << 40, "TiB"), (1 << 30, "GiB"), (1 << 20, "MiB"), (1 << 10, "KiB")];
    let unit = units.into_iter().find(|(unit, _)| bytes >= *unit && bytes.is_multiple_of(*unit));
    unit.map_or_else(|| bytes.to_string(), |(unit, name)| format!("{}{name}", bytes / unit))
}

/// The value of `bootstrap`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Bootstrap {
    /// Empty nodes create a cluster as soon as they agree that none exists, unless one has backups.
    Auto,
    /// Empty nodes also wait for `hearth cluster bootstrap`.
    Manual,
    /// Like `Auto`, for a cluster whose data is disposable.
    IgnoreBackups,
}

pub(super) fn parse_bootstrap(text: &str) -> Result<Bootstrap, String> {
    match text {
        "auto" => Ok(Bootstrap::Auto),
        "manual" => Ok(Bootstrap::Manual),
        "ignore-backups" => Ok(Bootstrap::IgnoreBackups),
        _ => Err("must be auto, manual or ignore-backups".to_owned()),
    }
}

/// The value of `initial_cluster`: names and peer addresses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InitialCluster(pub Vec<Member>);

impl FromStr for InitialCluster {
    type Err = String;

    fn from_str(list: &str) -> Result<Self, String> {
        let member = |item: &str| {
            let (name_part, peer) =
                item.split_once('=').ok_or_else(|| format!("{item:?} is not NAME=HOST:PORT"))?;
            Ok(Member::new(parse_name(name_part.trim())?, parse_address(peer.trim())?))
        };
        let members: Vec<Member> = list.split(',').map(member).collect::<Result<_, String>>()?;
        for (position, member) in members.iter().enumerate() {
            let earlier = &members[..position];
            if earlier.iter().any(|other| other.name == member.name) {
                return Err(format!("{} is listed twice", member.name));
            }
            if let Some(other) = earlier.iter().find(|other| other.peer == member.peer) {
                return Err(format!("{} and {} have the same address", other.name, member.name));
            }
        }
        Ok(Self(members))
    }
}

impl fmt::Display for InitialCluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let items: Vec<String> =
            self.0.iter().map(|member| format!("{}={}", member.name, member.peer)).collect();
        f.write_str(&items.join(","))
    }
}

/// Parses a `host:port` address that can be connected to, which excludes port 0.
pub(super) fn parse_peer_address(text: &str) -> Result<String, String> {
    match parse_address(text.trim())? {
        text if text.ends_with(":0") => Err("cannot connect to port 0".to_owned()),
        text => Ok(text),
    }
}

/// Parses the common spellings of true and false.
pub(crate) fn parse_bool(text: &str) -> Result<bool, String> {
    match text.to_ascii_lowercase().as_str() {
        "1" | "yes" | "on" | "true" => Ok(true),
        "0" | "no" | "off" | "false" => Ok(false),
        _ => Err(format!("{text:?} is neither true nor false")),
    }
}

pub(super) fn parse_role(text: &str) -> Result<MemberRole, String> {
    match text {
        "voter" => Ok(MemberRole::Voter),
        "learner" => Ok(MemberRole::Learner),
        _ => Err("must be voter or learner".to_owned()),
    }
}

pub(super) fn parse_size(text: &str) -> Result<ByteSize, String> {
    crate::settings::parse_bytes(text).map(ByteSize)
}

/// Parses `*`, or an origin as browsers send it: `scheme://host[:port]`, in lower case and without
/// a path.
pub(super) fn parse_origin(text: &str) -> Result<String, String> {
    let is_valid_part = |host: &str| {
        !host.is_empty()
            && host.bytes().all(|byte| byte.is_ascii_graphic() && !byte.is_ascii_uppercase())
            && !host.contains(['/', '?', '#', '@', ','])
    };
    match text.split_once("://") {
        Some((scheme, host)) if is_valid_part(scheme) && is_valid_part(host) => Ok(text.to_owned()),
        None if text == "*" => Ok(text.to_owned()),
        _ => Err(
            "must be * or an origin such as https://app.example, in lower case and without a path"
                .to_owned(),
        ),
    }
}

pub(super) fn parse_log_level(text: &str) -> Result<String, String> {
    check_level(text).map(|()| text.to_owned())
}

/// Parses a percentage from 0 to 100.
pub(super) fn parse_percent(text: &str) -> Result<f64, String> {
    let percent = text.parse::<f64>().ok().filter(|percent| (0.0..=100.0).contains(percent));
    percent.ok_or_else(|| "must be a number from 0 to 100".to_owned())
}

//! Connection options. In order of precedence: flags, environment variables, the context, defaults.
//!
//! A context selected with `--context` also overrides environment variables, because naming a
//! cluster selects all of its settings.

mod local_token;
pub(crate) mod variables;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use clap::builder::BoolishValueParser;
use clap::parser::ValueSource;
use clap::{ArgMatches, Args};
use hearth_client::client::Client;
use hearth_client::endpoint::Endpoint;
use hearth_client::options::{Options, Token, User};
use hearth_client::tls::{Identity, Tls};
use hyper::header::HeaderValue;

use self::variables::Variables;
use super::credentials::{PasswordSources, Sensitive, read_secret};
use super::duration;
use super::failure::Failure;
use super::next_command::PrintedConnection;
use super::output::Output;
use crate::support::context_file::{Context, Contexts};

/// Client ports of the `hearthd dev` nodes.
const DEFAULT_PORTS: [u16; 3] = [8080, 8081, 8082];

/// Options for connecting to the cluster.
#[derive(Debug, Default, Args)]
#[command(next_help_heading = "Connection")]
pub struct ConnectionArgs {
    /// Node endpoints, each host:port or https://host:port. The client fails over to the next one
    /// if a node is down. To send a token or password to another machine without TLS, write
    /// http://host:port [default: the context's endpoints, or
    /// 127.0.0.1:8080,127.0.0.1:8081,127.0.0.1:8082]
    #[arg(
        long,
        global = true,
        env = "HEARTH_ENDPOINTS",
        value_delimiter = ',',
        value_name = "HOST:PORT,…"
    )]
    pub endpoints: Vec<Endpoint>,
    /// Use only the given endpoints, such as a load balancer. By default, long-running commands
    /// such as watch and lock also fail over to the other members of the cluster
    #[arg(
        long,
        global = true,
        env = "HEARTH_NO_DISCOVERY",
        value_parser = BoolishValueParser::new()
    )]
    pub no_discovery: bool,
    /// Context to use, as created by `hearth context add` [default: the context selected by
    /// `hearth context use`]
    #[arg(long, global = true, env = "HEARTH_CONTEXT", value_name = "NAME")]
    pub context: Option<String>,
    /// PEM file with the CA certificate used to verify the nodes. Implies https:// [default: the
    /// system's trusted CAs]
    #[arg(long, global = true, env = "HEARTH_CA", value_name = "FILE")]
    pub ca: Option<PathBuf>,
    /// PEM file with a client certificate to authenticate with, instead of a token
    #[arg(long, global = true, env = "HEARTH_CERT", value_name = "FILE")]
    pub cert: Option<PathBuf>,
    /// PEM file with the private key of the client certificate
    // Needs a distinct ID because several subcommands have their own `key` argument.
    #[arg(id = "client_key", long = "key", global = true, env = "HEARTH_KEY", value_name = "FILE")]
    pub key: Option<PathBuf>,
    /// File containing the API token [default: the admin token of the node on 127.0.0.1:8080, if
    /// it has generated one]
    #[arg(long, global = true, env = "HEARTH_TOKEN_FILE", value_name = "FILE")]
    pub token_file: Option<PathBuf>,
    /// API token. Prefer HEARTH_TOKEN or --token-file, because other local users can see
    /// command-line arguments
    #[arg(long, global = true, env = "HEARTH_TOKEN")]
    pub token: Option<Token>,
    /// User to authenticate as, instead of a token. The password is taken from --password-file or
    /// HEARTH_PASSWORD, or else prompted for
    #[arg(long, global = true, env = "HEARTH_USER", value_name = "NAME")]
    pub(crate) user: Option<Sensitive>,
    /// File containing the password of --user
    #[arg(long, global = true, env = "HEARTH_PASSWORD_FILE", value_name = "FILE")]
    pub password_file: Option<PathBuf>,
    /// The value of `HEARTH_PASSWORD`, which has no flag.
    #[arg(skip)]
    pub(crate) password: Option<Sensitive>,
    /// Total timeout for a request across all endpoints, e.g. 500ms, 10s or 2m [default: 10s; 30s
    /// for membership changes and local-program]
    #[arg(
        long,
        global = true,
        env = "HEARTH_TIMEOUT",
        value_name = "DURATION",
        value_parser = duration::parse
    )]
    pub timeout: Option<Duration>,
    /// W3C trace context for all requests, as passed down by a traced parent process
    #[arg(long, global = true, env = "TRACEPARENT", hide = true)]
    pub traceparent: Option<HeaderValue>,
    /// Whether the token was passed as a flag, where other local users can see it.
    #[arg(skip)]
    pub token_from_flag: bool,
    /// Whether the password was passed as `--user NAME:PASSWORD`.
    #[arg(skip)]
    password_from_flag: bool,
    /// Path of the contexts file, or `None` to ignore contexts, as for a caller that supplies its
    /// own endpoints.
    #[arg(skip)]
    pub contexts: Option<PathBuf>,
    /// Whether to look for the local node's admin token if no credentials are given.
    #[arg(skip)]
    pub(crate) finds_token: bool,
    /// Whether `--endpoints` or `--context` was passed.
    #[arg(skip)]
    pub(crate) cluster_from_flag: bool,
    /// Whether `--context` was passed.
    #[arg(skip)]
    context_from_flag: bool,
    /// The flags to repeat in a printed command.
    #[arg(skip)]
    pub(crate) printed: PrintedConnection,
    /// The environment to check before connecting.
    #[arg(skip)]
    pub(crate) variables: Variables,
}

impl ConnectionArgs {
    /// Gives flags precedence over environment variables, even across different options: for
    /// example, `--token-file` overrides `HEARTH_TOKEN`.
    pub(crate) fn prefer_flags(&mut self, matches: &ArgMatches) {
        let is_flag = |id: &str| matches.value_source(id) == Some(ValueSource::CommandLine);
        self.token_from_flag = is_flag("token");
        self.cluster_from_flag = is_flag("endpoints") || is_flag("context");
        self.context_from_flag = is_flag("context");
        self.password_from_flag = is_flag("user")
            && matches!(self.user.as_ref().map(Sensitive::split_user), Some(Ok((_, Some(_)))));
        let selects_token = is_flag("token") || is_flag("token_file");
        let selects_user = is_flag("user") || is_flag("password_file");
        if selects_token || selects_user || is_flag("context") {
            self.token.take_if(|_| !is_flag("token"));
            self.token_file.take_if(|_| !is_flag("token_file"));
        }
        let ignores_user = selects_token || is_flag("context") && !is_flag("user");
        if ignores_user {
            self.user = None;
        }
        if ignores_user || self.password_from_flag || is_flag("password_file") {
            self.password = None;
            self.password_file.take_if(|_| !is_flag("password_file"));
        }
        if !is_flag("context") {
            return;
        }
        if !is_flag("endpoints") {
            self.endpoints.clear();
        }
        self.no_discovery &= is_flag("no_discovery");
        let Self { ca, cert, key, .. } = self;
        for (file, id) in [(ca, "ca"), (cert, "cert"), (key, "client_key")] {
            file.take_if(|_| !is_flag(id));
        }
    }

    /// Creates a client from these options, and warns about insecure settings.
    ///
    /// Returns [`Failure::Usage`] if the environment is ambiguous, the context does not exist or a
    /// file cannot be loaded.
    pub fn client(mut self, output: &mut Output<'_>) -> Result<Client, Failure> {
        self.variables.check_names(output)?;
        if !self.cluster_from_flag {
            self.variables.check_selection(output)?;
        }
        if self.token_from_flag {
            output.note(
                "--token is visible to other users on this machine: use HEARTH_TOKEN or \
                 --token-file instead",
            );
        }
        if self.password_from_flag {
            output.note(
                "the password in --user is visible to other users on this machine: use \
                 HEARTH_PASSWORD or --password-file instead",
            );
        }
        // Do not apply the current context to explicit endpoints, which must not receive its token.
        if (self.endpoints.is_empty() || self.context.is_some())
            && let Some(context) = self.selected_context()?
        {
            self.apply_context(context);
        }
        let user = self.read_user(output)?;
        let token = match (self.token.take().filter(|token| !token.is_empty()), &self.token_file) {
            (None, Some(file)) => Some(Token::new(&read_secret("token", file, output)?)),
            (token, _) => token,
        };
        let defaults = Options::default();
        let request_timeout = self.timeout.unwrap_or(defaults.request_timeout);
        let mut options = Options {
            connect_timeout: defaults.connect_timeout.min(request_timeout),
            request_timeout,
            discovery_interval: defaults.discovery_interval.filter(|_| !self.no_discovery),
            token,
            user,
            traceparent: self.traceparent.take(),
            tls: self.tls()?,
            ..defaults
        };
        let local = |port| Endpoint::from(SocketAddr::from(([127, 0, 0, 1], port)));
        // A node locks its token only if it has the default address.
        let default_node = match self.endpoints.as_slice() {
            [] => Some(local(DEFAULT_PORTS[0])),
            [only] if only.port() == DEFAULT_PORTS[0] => {
                ["127.0.0.1", "localhost"].contains(&only.host()).then(|| only.clone())
            }
            _ => None,
        };
        if let Some(node) = default_node.filter(|_| self.finds_token && !options.has_secret()) {
            match local_token::find(&node, &options) {
                Ok(None) => {}
                Ok(token) => {
                    // No other address may receive the token.
                    self.endpoints = vec![node];
                    options = Options { token, discovery_interval: None, ..options };
                }
                // Some commands need no credentials. The other default ports are those of `dev`,
                // which generates no token.
                Err(reason) => {
                    output.note(&reason);
                    self.endpoints = vec![node];
                }
            }
        }
        if self.endpoints.is_empty() {
            self.endpoints = DEFAULT_PORTS.map(local).into();
        }
        Ok(Client::new(self.endpoints, options)?)
    }

    /// Returns the words that select the same cluster, even after `hearth context use`.
    pub(crate) fn to_printed(&self) -> PrintedConnection {
        // A command that needs the file reports its errors, in `client`.
        let current = || {
            let file = self.contexts.as_ref().filter(|_| self.endpoints.is_empty())?;
            Contexts::read(file).ok()?.current
        };
        let mut printed = self.printed.clone();
        if !self.context_from_flag
            && let Some(name) = self.context.clone().or_else(current)
        {
            printed.add_context(&name, &self.variables);
        }
        printed
    }

    /// Returns whether the client will try the default ports, because nothing names an endpoint.
    pub(crate) fn has_default_endpoints(&self) -> Result<bool, Failure> {
        Ok(self.endpoints.is_empty() && self.selected_context()?.is_none())
    }

    fn read_user(&self, output: &mut Output<'_>) -> Result<Option<User>, Failure> {
        let Some(user) = &self.user else {
            if self.password_file.is_some() {
                let message = "a password file requires --user NAME or HEARTH_USER";
                return Err(Failure::Usage(message.to_owned()));
            }
            if self.password.is_some() {
                output.note("HEARTH_PASSWORD is ignored without --user NAME or HEARTH_USER");
            }
            return Ok(None);
        };
        if self.token.is_some() || self.token_file.is_some() {
            let message = "both a user and a token are set: select one with --user or --token-file";
            return Err(Failure::Usage(message.to_owned()));
        }
        let sources = PasswordSources {
            variable: self.password.clone(),
            file: self.password_file.as_deref(),
        };
        sources.complete(user, output).map(Some)
    }

    /// Returns the named context, or else the current one, if any.
    fn selected_context(&self) -> Result<Option<Context>, Failure> {
        match (&self.contexts, &self.context) {
            (None, None) => Ok(None),
            (None, Some(name)) => Err(Failure::Usage(format!("context {name:?} not found"))),
            (Some(file), name) => Contexts::read(file)?.into_context(name.as_deref()),
        }
    }

    /// Fills in unset options from the context. An explicit token or certificate replaces all of
    /// its credentials.
    fn apply_context(&mut self, context: Context) {
        if self.endpoints.is_empty() {
            self.endpoints = context.endpoints;
        }
        self.no_discovery |= context.no_discovery;
        self.ca = self.ca.take().or(context.ca);
        let has_certificate = self.cert.is_some() || self.key.is_some();
        if has_certificate || self.token.is_some() || self.token_file.is_some() {
            return;
        }
        // An explicit user keeps the certificate, which a node may require besides the password.
        (self.cert, self.key) = (context.cert, context.key);
        if self.user.is_none() {
            self.token_file = context.token_file;
            self.user = context.user.map(|name| Sensitive(name.into()));
            self.password_file = self.password_file.take().or(context.password_file);
        }
    }

    fn tls(&self) -> Result<Tls, Failure> {
        let identity = match (self.cert.clone(), self.key.clone()) {
            (Some(cert), Some(key)) => Some(Identity { cert, key }),
            (None, None) => None,
            (Some(_), None) => return Err(Failure::Usage("--cert requires --key FILE".to_owned())),
            (None, Some(_)) => {
                return Err(Failure::Usage("--key requires --cert FILE".to_owned()));
            }
        };
        Ok(Tls { ca: self.ca.clone(), identity })
    }
}

#[cfg(test)]
mod tests;

# services.undernet on NixOS: the agent as a systemd service, and its integration with Nix, containers and DNS.
#
# The `settings` options come from options.json, the unit from unit.json, Podman's setup from run.json, and the helpers from
# volumes.json and vpn.json. All are generated from the agent's code (`npm run reference`), so unknown keys and invalid values fail at evaluation time.
{
  config,
  lib,
  pkgs,
  ...
}:
let
  cfg = config.services.undernet;
  keys = builtins.fromJSON (builtins.readFile ./options.json);
  unit = builtins.fromJSON (builtins.readFile ./unit.json);
  run = builtins.fromJSON (builtins.readFile ./run.json);
  drainUnit = unit: target: {
    inherit (unit) unitConfig;
    serviceConfig = lib.mapAttrs (
      _: value: if builtins.isList value then map (builtins.replaceStrings [ "@agent@" ] [ agent ]) value else value
    ) unit.serviceConfig;
    wantedBy = [ target ];
    # A switch to a new system would stop the apps.
    restartIfChanged = false;
  };
  volumes = builtins.fromJSON (builtins.readFile ./volumes.json);
  vpn = builtins.fromJSON (builtins.readFile ./vpn.json);
  inherit (lib) mkIf mkOption types;

  # Secrets are given as strings, because a Nix path would be copied to the world-readable store.
  secretPath = types.strMatching "/.*" // {
    description = "absolute path, as a string";
  };
  typeOf =
    form:
    {
      boolean = types.bool;
      integer =
        if form ? off then
          types.either (types.ints.between form.min form.max) (types.enum [ "off" ])
        else
          types.ints.between form.min form.max;
      choice = types.enum form.of;
      path = if form ? off then types.either secretPath (types.enum [ "off" ]) else types.path;
      text =
        let
          text = types.strMatching form.pattern // {
            description = form.what;
          };
        in
        if form ? orNumber then types.either text types.ints.unsigned else text;
      list = types.listOf (typeOf form.of);
    }
    .${form.is};
  optionOf =
    key:
    mkOption {
      type = types.nullOr (typeOf key.type);
      default = null;
      description = "${key.help}. If null, the agent's default applies: ${key.defaultText}.";
    };

  settings = lib.filterAttrs (_: value: value != null) cfg.settings;
  # A key's configured value, or its default.
  valueOf = key: if settings ? ${key} then settings.${key} else keys.${key}.default;
  configFile = (pkgs.formats.toml { }).generate "agent.toml" settings;

  # Settings that need a restart.
  fixed = lib.filterAttrs (key: _: !keys.${key}.reloads) settings;

  # Ports of multiaddrs: [ { proto = "tcp"; port = 7477; } ... ], except ephemeral ones.
  ports = lib.filter ({ port, ... }: port != 0) (
    map (
      address:
      let
        found = builtins.match "/[^/]+/[^/]+/(tcp|udp)/([0-9]+).*" address;
      in
      {
        proto = builtins.elemAt found 0;
        port = lib.toInt (builtins.elemAt found 1);
      }
    ) (valueOf "listen")
  );
  portsOf = proto: map ({ port, ... }: port) (lib.filter (one: one.proto == proto) ports);
  lanes = valueOf "lanes";
  # The STUN server listens on this port and the one below.
  reflect = valueOf "reflect";
  stunPorts =
    if reflect == "off" || reflect == 0 then
      [ ]
    else
      [
        reflect
        (reflect - 1)
      ];

  httpAddress = valueOf "http";
  # Ports that programs trust: systemd holds them, so that no other user can answer there. See agent/system/systemd/socket-unit.ts.
  numeric =
    text:
    let
      isPort = builtins.match "[0-9]+" text != null;
      address = if isPort then "127.0.0.1:${text}" else builtins.replaceStrings [ "localhost" ] [ "127.0.0.1" ] text;
    in
    lib.optional (builtins.match "([0-9.]+|[[][0-9A-Fa-f:.]+]):[1-9][0-9]*" address != null) address;
  # `localhost` leads to ::1 first.
  onIpv6 =
    address:
    let
      found = builtins.match "(127[.]0[.]0[.]1|0[.]0[.]0[.]0):(.*)" address;
    in
    if found == null then [ ] else [ "[::1]:${builtins.elemAt found 1}" ];
  onBoth = texts: builtins.concatMap (address: [ address ] ++ onIpv6 address) (builtins.concatMap numeric texts);
  forwarded = map (text: builtins.head (builtins.match "[^=]+=([^?]+).*" text)) (
    lib.filter (text: builtins.match ".*[?&]proto=udp.*" text == null) (valueOf "forwards")
  );
  heldDns = numeric (valueOf "dns");
  streams = lib.unique (
    onBoth [
      httpAddress
      (valueOf "proxy")
    ]
    ++ heldDns
    ++ onBoth forwarded
  );
  # A guard reserves one of the agent's own ports at the other addresses of the loopback device.
  guardedPort =
    address:
    let
      found = builtins.match "127[.]0[.]0[.]1:(.*)" address;
    in
    if found == null then [ ] else lib.filter (port: builtins.fromJSON port > 1023) found;
  guarded = lib.unique (builtins.concatMap guardedPort (numeric httpAddress ++ numeric (valueOf "proxy") ++ heldDns));
  # To a firewall, a held socket is root's, and the agent could send datagrams from it to any address.
  onlyLoopback = {
    IPAddressDeny = "any";
    IPAddressAllow = "localhost";
  };
  # A unit that cannot bind one address releases all, so each has its own.
  portUnit = protocol: setting: address: {
    name =
      if protocol == "tcp" && address == builtins.head streams then
        "undernet"
      else if protocol == "tcp" && [ address ] == onIpv6 (builtins.head streams) then
        "undernet-ipv6"
      else
        "undernet-${protocol}-${builtins.replaceStrings [ "[" "]" ] [ "" "" ] address}";
    value = {
      description = "undernet agent: its port ${address}";
      wantedBy = [ "sockets.target" ];
      unitConfig.StartLimitIntervalSec = 0;
      socketConfig = {
        ${setting} = address;
        Service = "undernet.service";
        FreeBind = true;
        ReusePort = protocol == "tcp" && builtins.elem address (map (port: "127.0.0.1:${port}") guarded);
        TriggerLimitIntervalSec = 0;
      }
      // (
        if protocol == "udp" && builtins.match "(127[.]|[[]::1[]]).*" address != null then onlyLoopback else { }
      );
    };
  };
  guardUnits = map (
    port:
    let
      inherit (portUnit "tcp" "ListenStream" "0.0.0.0:${port}") value;
    in
    {
      name = if "127.0.0.1:${port}" == builtins.head streams then "undernet-guard" else "undernet-guard-${port}";
      value = value // {
        socketConfig = value.socketConfig // {
          BindToDevice = "lo";
          ReusePort = true;
        };
      };
    }
  ) guarded;
  portUnits =
    map (portUnit "tcp" "ListenStream") streams ++ map (portUnit "udp" "ListenDatagram") heldDns ++ guardUnits;
  portUnitNames = map ({ name, ... }: "${name}.socket") portUnits;
  portSockets = builtins.listToAttrs (
    map (
      { name, value }:
      {
        inherit name;
        value =
          value
          // (if name == "undernet" then { wants = builtins.tail portUnitNames; } else { partOf = [ "undernet.socket" ]; });
      }
    ) portUnits
  );
  inSystem = command: "/run/current-system/sw/bin/${command}";
  agent = "${cfg.package}/bin/agent";
  resolverAddress = "127.0.0.1:453";
  dnsFilterAddress = "127.0.0.1:454";

  # The image name prefix of a mirrored registry. Must match the agent's parsing of `registries`.
  prefixOf =
    url:
    let
      explicit = builtins.match ".*[?&]prefix=([^&]+).*" url;
      host = builtins.match "[^:]+://([^/?:]+)(:[0-9]+)?.*" url;
      port = builtins.elemAt host 1;
    in
    if explicit != null then
      builtins.head explicit
    else
      builtins.head host + (if port == null then "" else builtins.replaceStrings [ ":" ] [ "-" ] port);
  mirrorOf = prefix: ''

    [[registry]]
    prefix = "${prefix}"
    location = "${prefix}"

    [[registry.mirror]]
    location = "${httpAddress}/${prefix}"
    insecure = true
  '';
in
{
  options.services.undernet = {
    enable = lib.mkEnableOption "the undernet agent";

    package = mkOption {
      type = types.package;
      default = pkgs.callPackage ./package.nix { };
      defaultText = lib.literalExpression "pkgs.callPackage ./package.nix { }";
      description = "The undernet package to use.";
    };

    settings = mkOption {
      type = types.submodule { options = lib.mapAttrs (_: optionOf) keys; };
      default = { };
      example = {
        open = false;
        quota = "100GiB";
        services = [ "web=127.0.0.1:8080?check=http:/health" ];
      };
      description = "The agent's configuration, written to /etc/undernet/agent.toml. Keys set to null use the agent's default.";
    };

    users = mkOption {
      type = types.listOf types.str;
      default = [ ];
      example = [ "alice" ];
      description = "Users that may use the agent without root privileges. They are added to the undernet group.";
    };

    openFirewall = mkOption {
      type = types.bool;
      default = false;
      description = "Whether to open the firewall for the `listen`, `lanes` and `reflect` ports, for mDNS, and for the VPN if it is enabled.";
    };

    joinFile = mkOption {
      type = types.nullOr secretPath;
      default = null;
      example = "/run/secrets/undernet-token";
      description = "File with invitation tokens for the networks to join. It is passed as a systemd credential, so only root needs read access.";
    };

    registryAuthFile = mkOption {
      type = types.nullOr secretPath;
      default = null;
      example = "/run/secrets/auth.json";
      description = "The auth.json file for mirrored registries, passed as a systemd credential.";
    };

    nix.substituter = mkOption {
      type = types.bool;
      default = false;
      description = "Whether Nix uses the agent as its first substituter and trusts the paths that the agent has verified. Like any key that Nix trusts, the agent's key gives root to a local user who has it: see docs/security.md.";
    };

    containers.enable = mkOption {
      type = types.bool;
      default = false;
      description = "Whether podman, skopeo and buildah pull through the agent, using it as a mirror for `settings.registries`.";
    };

    run.enable = mkOption {
      type = types.bool;
      default = false;
      description = "Whether the agent can run containers, with a rootless Podman under the user undernet-run. Its volumes are in /var/lib/undernet-run.";
    };

    volumes = {
      enable = mkOption {
        type = types.bool;
        default = false;
        description = "Whether the agent can mount volumes, with a helper that runs as root.";
      };
      directory = mkOption {
        type = types.strMatching "(/[A-Za-z0-9_@+][A-Za-z0-9_@+.-]*)+";
        default = volumes.directory;
        description = "The directory for the images of volumes, on any disk. Only root can read it.";
      };
    };

    vpn = {
      enable = mkOption {
        type = types.bool;
        default = false;
        description = "Whether the agent can set up a VPN, with a helper that has CAP_NET_ADMIN. Run `agent vpn down` before you disable it, or the tunnel stays until the next reboot.";
      };
      allow = mkOption {
        type = types.listOf (types.strMatching "(use|offer) (exit|[0-9.]+/[0-9]+)");
        default = [ ];
        example = [
          "use exit"
          "offer 192.168.7.0/24"
        ];
        description = "The subnets and exits that this machine may use or offer: the lines of /etc/undernet/vpn.allow.";
      };
    };

    dns = {
      enable = mkOption {
        type = types.bool;
        default = false;
        description = "Whether systemd-resolved resolves service names through the agent.";
      };
      domains = mkOption {
        type = types.listOf types.str;
        default = [ ];
        example = [ "home.internal" ];
        description = "The domain of each of your networks. Do not list `internal` itself, which clouds and container engines use too.";
      };
    };
  };

  imports = [ { config = mkIf cfg.enable { systemd.sockets = portSockets; }; } ];

  config = mkIf cfg.enable {
    assertions = [
      {
        assertion = !cfg.dns.enable || (config.services.resolved.enable && valueOf "dns" != "off");
        message = "services.undernet.dns.enable needs services.resolved.enable, and settings.dns to be enabled.";
      }
      {
        assertion = !cfg.dns.enable || cfg.dns.domains != [ ];
        message = ''services.undernet.dns.enable needs dns.domains, such as [ "home.internal" ].'';
      }
      {
        assertion = !(cfg.nix.substituter || cfg.containers.enable) || httpAddress != "off";
        message = "services.undernet.nix.substituter and containers.enable need settings.http to be enabled.";
      }
      {
        assertion = cfg.joinFile == null || !(settings ? join_file);
        message = "services.undernet.joinFile and settings.join_file are mutually exclusive.";
      }
      {
        assertion = cfg.registryAuthFile == null || !(settings ? registry_auth);
        message = "services.undernet.registryAuthFile and settings.registry_auth are mutually exclusive.";
      }
    ];

    users.users = {
      undernet = {
        isSystemUser = true;
        group = "undernet";
        description = "undernet agent";
        # So that cron, at and logind start nothing for it outside the sandbox.
        expires = "1970-01-02";
      };
    }
    // lib.optionalAttrs cfg.run.enable {
      undernet-run = {
        isSystemUser = true;
        group = "undernet-run";
        description = "undernet containers";
        inherit (run) home;
        # For the GPU.
        extraGroups = [ "render" ];
        autoSubUidGidRange = true;
        linger = true;
      };
    }
    // lib.optionalAttrs cfg.dns.enable {
      undernet-dns = {
        isSystemUser = true;
        group = "undernet-dns";
        description = "undernet DNS filter";
      };
    }
    // lib.genAttrs cfg.users (_: {
      extraGroups = [ "undernet" ];
    });
    users.groups = {
      undernet = { };
    }
    // lib.optionalAttrs cfg.dns.enable { undernet-dns = { }; }
    // lib.optionalAttrs cfg.run.enable { undernet-run = { }; };

    # Podman's hook runs nft.
    environment.systemPackages = [ cfg.package ] ++ lib.optional cfg.run.enable pkgs.nftables;
    environment.etc = {
      "undernet/agent.toml".source = configFile;
    }
    // lib.optionalAttrs cfg.run.enable run.etc
    // lib.optionalAttrs cfg.volumes.enable volumes.etc
    // lib.optionalAttrs cfg.vpn.enable {
      "undernet/vpn.allow".text = lib.concatMapStrings (line: "${line}\n") cfg.vpn.allow;
    }
    // lib.optionalAttrs cfg.containers.enable {
      "containers/registries.conf.d/undernet.conf".text = ''
        [[registry]]
        location = "${httpAddress}"
        insecure = true
      ''
      + lib.concatMapStrings (url: mirrorOf (prefixOf url)) (valueOf "registries");
    };

    # Explained in agent/features/apps/install/podman-units.ts. NixOS already delegates the cpu, memory and pids controllers to users.
    virtualisation.podman.enable = mkIf cfg.run.enable true;
    systemd.tmpfiles.rules = mkIf (cfg.run.enable || cfg.volumes.enable) (
      (if cfg.run.enable then run.tmpfiles else [ ])
      ++ lib.optional cfg.volumes.enable "d ${cfg.volumes.directory} 0700 root root"
    );
    # The uid is not known yet, so these apply to every user's service manager and check whose it is.
    systemd.services."user@" = mkIf cfg.run.enable {
      before = [ "undernet-drain.service" ];
      serviceConfig = lib.mapAttrs (
        key: commands:
        map (
          command:
          "-/bin/sh -c '[ $$USER != undernet-run ] || PATH=/run/wrappers/bin:/run/current-system/sw/bin XDG_RUNTIME_DIR=/run/user/%i ${command}'"
        ) commands
        ++ lib.optional (key == "ExecStartPre") "+-/bin/sh -c '[ $$USER != undernet-run ] || ${run.limitCgroups}'"
      ) run.manager;
    };
    # Explained in agent/features/apps/install/drain-units.ts.
    systemd.services.undernet-drain = mkIf cfg.run.enable (drainUnit run.drain "multi-user.target");
    systemd.services.undernet-sleep = mkIf cfg.run.enable (drainUnit run.sleep "sleep.target");
    networking.networkmanager.dispatcherScripts = mkIf cfg.run.enable [
      {
        type = "pre-down";
        source = pkgs.writeText "undernet-pre-down" (
          builtins.replaceStrings [ "@agent@" "busctl" ] [ agent "/run/current-system/sw/bin/busctl" ] run.preDown
        );
      }
    ];
    systemd.user = mkIf cfg.run.enable {
      sockets.undernet-podman = run.socket // {
        wantedBy = [ "sockets.target" ];
      };
      services.undernet-podman = run.service // {
        # For newuidmap, and systemd-run.
        path = [
          "/run/wrappers"
          "/run/current-system/sw"
        ];
        serviceConfig = run.service.serviceConfig // {
          ExecStartPre = map inSystem run.service.serviceConfig.ExecStartPre;
          ExecStart = map inSystem run.service.serviceConfig.ExecStart;
        };
      };
    };

    # Explained in agent/features/volumes/install/units.ts.
    services.udev.packages = mkIf cfg.volumes.enable [
      (pkgs.writeTextDir "etc/${volumes.udev.path}" volumes.udev.text)
    ];
    systemd.sockets.undernet-volumes = mkIf cfg.volumes.enable (
      volumes.socket // { wantedBy = [ "sockets.target" ]; }
    );
    systemd.sockets.undernet-volumes-driver = mkIf cfg.volumes.enable (
      volumes.driver // { wantedBy = [ "sockets.target" ]; }
    );
    systemd.mounts = mkIf cfg.volumes.enable [
      {
        what = volumes.mount.mountConfig.What;
        where = volumes.mount.mountConfig.Where;
        type = volumes.mount.mountConfig.Type;
        options = volumes.mount.mountConfig.Options;
        unitConfig = volumes.mount.unitConfig // {
          RequiresMountsFor = cfg.volumes.directory;
        };
      }
    ];
    systemd.services.undernet-volumes = mkIf cfg.volumes.enable {
      inherit (volumes.service) unitConfig;
      serviceConfig = volumes.service.serviceConfig // {
        ExecStart = map (builtins.replaceStrings
          [ "@agent@" "@images@" ]
          [ agent cfg.volumes.directory ]
        ) volumes.service.serviceConfig.ExecStart;
      };
      path = [
        pkgs.btrfs-progs
        pkgs.getent
        pkgs.util-linux
      ];
    };

    # Explained in agent/features/vpn/install/units.ts. NixOS kernels have WireGuard.
    systemd.sockets.undernet-net = mkIf cfg.vpn.enable vpn.socket;
    systemd.services.undernet-net = mkIf cfg.vpn.enable {
      inherit (vpn.service) unitConfig;
      wantedBy = [ "multi-user.target" ];
      serviceConfig = vpn.service.serviceConfig // {
        ExecStart = map (builtins.replaceStrings [ "@agent@" ] [ agent ]) vpn.service.serviceConfig.ExecStart;
      };
      path = [
        pkgs.iproute2
        pkgs.nftables
        pkgs.wireguard-tools
      ];
    };
    networking.networkmanager.unmanaged = mkIf cfg.vpn.enable (map (name: "interface-name:${name}") vpn.devices);

    # Explained in agent/features/services/names/install/dns-unit.ts.
    systemd.services.systemd-resolved = mkIf cfg.dns.enable {
      serviceConfig.LimitNOFILE = 524288;
    };
    systemd.services.undernet-dns = mkIf cfg.dns.enable {
      description = "undernet agent: service names for systemd-resolved";
      after = [ "systemd-resolved.service" ];
      partOf = [ "systemd-resolved.service" ];
      wantedBy = [
        "multi-user.target"
        "systemd-resolved.service"
      ];
      path = [ pkgs.iproute2 ];
      serviceConfig = {
        Type = "oneshot";
        RemainAfterExit = true;
      };
      script = builtins.concatStringsSep "\n" [
        "ip link add undernet-dns type dummy"
        "ip address add 192.0.0.8/32 dev undernet-dns"
        "ip link set undernet-dns multicast off up"
        "resolvectl default-route undernet-dns no"
        "resolvectl dnssec undernet-dns no"
        "resolvectl dnsovertls undernet-dns no"
        "resolvectl domain undernet-dns ${lib.concatMapStringsSep " " (domain: "'~${domain}'") cfg.dns.domains}"
        "resolvectl dns undernet-dns ${dnsFilterAddress}"
      ];
      postStop = "ip link delete undernet-dns || true";
    };
    networking.dhcpcd.denyInterfaces = mkIf (cfg.dns.enable || cfg.vpn.enable) (
      lib.optional cfg.dns.enable "undernet-dns" ++ lib.optionals cfg.vpn.enable vpn.devices
    );

    # Explained in agent/system/helpers/dns-filter.ts.
    systemd.sockets.undernet-dns-filter = mkIf cfg.dns.enable {
      description = "undernet agent: the DNS port for resolvers";
      wantedBy = [ "sockets.target" ];
      unitConfig.StartLimitIntervalSec = 0;
      socketConfig = {
        ListenDatagram = dnsFilterAddress;
        ListenStream = dnsFilterAddress;
        TriggerLimitIntervalSec = 0;
      };
    };
    systemd.services.undernet-dns-filter = mkIf cfg.dns.enable {
      description = "undernet agent: check its DNS answers";
      unitConfig.StartLimitIntervalSec = 0;
      serviceConfig = unit.DnsFilter // {
        ExecStart = builtins.replaceStrings [ "@agent@" ] [ agent ] unit.DnsFilter.ExecStart;
      };
    };

    # Explained in agent/features/services/names/install/low-ports-unit.ts.
    systemd.sockets.undernet-resolver = mkIf cfg.dns.enable {
      description = "undernet agent: its port for the DNS filter";
      partOf = [ "undernet.socket" ];
      unitConfig.StartLimitIntervalSec = 0;
      socketConfig = onlyLoopback // {
        ListenStream = resolverAddress;
        ListenDatagram = resolverAddress;
        Service = "undernet.service";
        TriggerLimitIntervalSec = 0;
      };
    };
    systemd.sockets.undernet-low-ports = mkIf cfg.dns.enable {
      description = "undernet agent: requests for ports below 1024";
      wantedBy = [ "sockets.target" ];
      socketConfig = {
        ListenDatagram = "/run/undernet-low-ports.sock";
        SocketUser = "undernet";
        SocketMode = "0600";
        RemoveOnStop = "yes";
        TriggerLimitIntervalSec = 0;
      };
    };
    systemd.services.undernet-low-ports = mkIf cfg.dns.enable {
      description = "undernet agent: bind ports below 1024 for service names";
      unitConfig.StartLimitIntervalSec = 0;
      serviceConfig = unit.LowPorts // {
        ExecStart = builtins.replaceStrings [ "@agent@" ] [ agent ] unit.LowPorts.ExecStart;
      };
    };

    systemd.services.undernet = {
      description = unit.Unit.Description;
      # sshd must get its port before a service name does.
      after = lib.splitString " " unit.Unit.After ++ (if cfg.dns.enable then [ "sshd.service" ] else [ ]);
      wantedBy = [ unit.Install.WantedBy ];
      unitConfig = removeAttrs unit.Unit [
        "Description"
        "After"
      ];
      serviceConfig = unit.Service // {
        ExecStart = builtins.replaceStrings [ "@agent@" ] [ agent ] unit.Service.ExecStart;
        ExecReload = builtins.replaceStrings [ "@agent@" ] [ agent ] unit.Service.ExecReload;
        LoadCredential = map (
          name:
          if name == "undernet.join" && cfg.joinFile != null then
            "${name}:${cfg.joinFile}"
          else if name == "undernet.registry-auth" && cfg.registryAuthFile != null then
            "${name}:${cfg.registryAuthFile}"
          else
            name
        ) unit.Service.LoadCredential;
      }
      // lib.optionalAttrs cfg.run.enable run.agent.serviceConfig
      // {
        Sockets = builtins.concatStringsSep " " (portUnitNames ++ lib.optional cfg.dns.enable "undernet-resolver.socket");
      };
      # With stop and start, NixOS would release the ports in between.
      stopIfChanged = false;
      environment = config.networking.proxy.envVars;
      # For Nix's build logs, and for upstream caches that use xz compression.
      path = [
        pkgs.bzip2
        pkgs.xz
      ];
      restartTriggers = [ (builtins.toJSON fixed) ];
      reloadTriggers = [ configFile ];
    };

    # The agent generates its key on first start. It must not be able to inject Nix settings, so only a validated key is taken from its output.
    systemd.services.undernet-nix-conf = mkIf cfg.nix.substituter {
      description = "Configure Nix to use the local undernet agent";
      after = [ "undernet.service" ];
      requires = [ "undernet.service" ];
      wantedBy = [ "multi-user.target" ];
      path = [
        pkgs.diffutils
        pkgs.jq
      ];
      serviceConfig = {
        Type = "oneshot";
        RemainAfterExit = true;
      };
      script = ''
        key=$(${agent} nix-conf --json | jq -r .publicKey)
        # Match the whole value, not just one line.
        if ! [[ $key =~ ^[^[:space:]:]+:[0-9A-Za-z+/]{43}=$ ]]; then
          echo "invalid Nix public key: $key" >&2
          exit 1
        fi
        umask 022
        printf '%s\n' \
          "extra-substituters = http://${httpAddress}/nix" \
          "extra-trusted-public-keys = $key" \
          "narinfo-cache-negative-ttl = 0" > /run/undernet-nix.conf.new
        if ! cmp -s /run/undernet-nix.conf.new /run/undernet-nix.conf; then
          mv /run/undernet-nix.conf.new /run/undernet-nix.conf
          systemctl try-restart nix-daemon.service
        fi
      '';
    };
    nix.extraOptions = mkIf cfg.nix.substituter "!include /run/undernet-nix.conf";

    networking.firewall = lib.mkMerge [
      (mkIf cfg.openFirewall {
        allowedTCPPorts = lib.unique (portsOf "tcp" ++ lib.optional (lanes != "off" && lanes != 0) lanes);
        allowedUDPPorts = lib.unique (
          portsOf "udp" ++ stunPorts ++ lib.optional (valueOf "mdns") 5353 ++ lib.optional cfg.vpn.enable vpn.port
        );
        allowedUDPPortRanges = mkIf cfg.vpn.enable [ vpn.circuitPorts ];
        # The helper's own rules decide what members reach.
        trustedInterfaces = mkIf cfg.vpn.enable [ vpn.device ];
      })
      # With an exit, the way back to every sender is the tunnel, so the strict filter would drop WireGuard's own packets.
      (mkIf (cfg.vpn.enable && builtins.elem "use exit" cfg.vpn.allow) { checkReversePath = lib.mkDefault "loose"; })
    ];
  };
}

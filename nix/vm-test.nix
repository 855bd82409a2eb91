# Two NixOS machines: one creates a network and invites the other, which substitutes a path built by the first and reaches one of its
# services by name. Run `nix build .#checks.x86_64-linux.machines` (needs KVM).
module: {
  name = "undernet";

  nodes =
    let
      common = {
        imports = [ module ];
        virtualisation.writableStore = true;
        services.resolved.enable = true;
        services.undernet = {
          enable = true;
          openFirewall = true;
          nix.substituter = true;
          dns.enable = true;
          dns.domains = [ "home.internal" ];
          users = [ "alice" ];
          settings = {
            open = false;
            trusted_keys = [ ];
          };
        };
        users.users.alice.isNormalUser = true;
      };
    in
    {
      builder =
        { pkgs, ... }:
        {
          imports = [ common ];
          services.undernet.settings.services = [ "web=127.0.0.1:8080?check=http:/" ];
          systemd.services.web = {
            wantedBy = [ "multi-user.target" ];
            script = "${pkgs.python3}/bin/python3 -m http.server 8080 --bind 127.0.0.1 --directory ${pkgs.hello}/bin";
          };
        };
      laptop = common;
    };

  testScript = ''
    start_all()
    for machine in (builder, laptop):
        machine.wait_for_unit("undernet.service")
        machine.wait_for_unit("undernet-nix-conf.service")

    with subtest("create and join a network"):
        builder.succeed("su alice -c 'agent network create home'")
        token = builder.succeed("su alice -c 'agent invite'").strip()
        laptop.succeed(f"echo {token} | su alice -c 'agent join'")
        laptop.wait_until_succeeds("agent member ls | grep builder")

    with subtest("substitute a path built on the other machine"):
        builder.succeed("echo built here > /root/note")
        path = builder.succeed("nix-store --add /root/note").strip()
        builder.succeed(f"agent publish {path} --network home")
        laptop.wait_until_succeeds(f"agent search note | grep note")
        laptop.succeed(f"nix-store --realise {path} && grep 'built here' {path}")

    with subtest("reach a service by name"):
        laptop.wait_until_succeeds("curl -sf http://web.home.internal:8080/ | grep hello")

    with subtest("the agent recovers automatically"):
        laptop.succeed("systemctl kill --signal=KILL undernet")
        laptop.wait_until_succeeds("agent member ls | grep builder")
  '';
}

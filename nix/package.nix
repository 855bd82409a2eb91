# The bundled agent on nixpkgs' Node: bin/agent and shell completions. node-modules.ts fetches the npm packages. Their hashes are in
# node-modules.json, which `npm run node-modules` writes and a test checks against package-lock.json.
{
  lib,
  stdenv,
  stdenvNoCC,
  nodejs_26,
  cacert,
  makeWrapper,
  installShellFiles,
  autoPatchelfHook,
}:
let
  manifest = builtins.fromJSON (builtins.readFile ../package.json);
  hashes = builtins.fromJSON (builtins.readFile ./node-modules.json);
  inherit (stdenv.hostPlatform) system;
  # npm's name for the architecture.
  cpu = if stdenv.hostPlatform.isAarch64 then "arm64" else "x64";

  # Only the bundle's inputs, so that editing a test or this file does not change the source.
  wanted = [
    "agent"
    "protocols"
    "nix"
    "package.json"
    "package-lock.json"
    "LICENSE"
  ];
  source = builtins.path {
    name = "undernet-source";
    path = ../.;
    filter =
      path: _:
      let
        below = lib.splitString "/" (lib.removePrefix "${toString ../.}/" (toString path));
      in
      builtins.elem (builtins.head below) wanted && !(lib.hasSuffix ".nix" path) && !(lib.hasSuffix ".md" path);
  };

  modules = stdenvNoCC.mkDerivation {
    name = "undernet-node-modules";
    src = source;
    nativeBuildInputs = [
      nodejs_26
      cacert
    ];
    buildPhase = ''
      runHook preBuild
      HOME=$TMPDIR node nix/node-modules.ts $out ${system}
      runHook postBuild
    '';
    dontInstall = true;
    dontFixup = true;
    # For a custom registry or certificate authority.
    impureEnvVars = lib.fetchers.proxyImpureEnvVars ++ [
      "NODE_EXTRA_CA_CERTS"
      "npm_config_registry"
    ];
    outputHashMode = "recursive";
    outputHash = hashes.${system} or (throw "undernet is not built for ${system}");
  };
in
stdenv.mkDerivation {
  pname = "undernet";
  inherit (manifest) version;
  src = source;

  nativeBuildInputs = [
    nodejs_26
    makeWrapper
    installShellFiles
    autoPatchelfHook
  ];
  # The prebuilt native code targets generic Linux; the hook patches it to find these two on NixOS.
  buildInputs = [ stdenv.cc.cc.lib ];

  buildPhase = ''
    runHook preBuild
    ln -s ${modules}/node_modules node_modules
    node nix/build.ts dist
    runHook postBuild
  '';

  installPhase = ''
    runHook preInstall
    mkdir -p $out/lib/undernet $out/bin
    cp -r dist LICENSE $out/lib/undernet/
    # Native code cannot be bundled. Copy it next to the bundle, without build files or other platforms' binaries.
    for package in koffi @koromix/koffi-linux-${cpu}; do
      mkdir -p $out/lib/undernet/node_modules/$package
      cp -r --no-preserve=mode node_modules/$package/. $out/lib/undernet/node_modules/$package
    done
    rm -rf $out/lib/undernet/node_modules/*/{doc,vendor} $out/lib/undernet/node_modules/@*/*/musl_*
    # NO_DEBUGGER_FLAG of agent/system/systemd/unit.ts, and YOUNG_HEAP_FLAG of agent/linux/memory.ts.
    makeWrapper ${nodejs_26}/bin/node $out/bin/agent --add-flags "--disable-sigusr1 --max-semi-space-size=2 $out/lib/undernet/dist/main.js"
    for shell in bash zsh fish; do
      HOME=$TMPDIR $out/bin/agent completion $shell > agent.$shell
    done
    installShellCompletion --cmd agent --bash agent.bash --zsh agent.zsh --fish agent.fish
    runHook postInstall
  '';

  passthru = { inherit modules; };

  meta = {
    inherit (manifest) description;
    license = lib.licenses.asl20;
    mainProgram = "agent";
    platforms = builtins.filter (one: one != "lock") (builtins.attrNames hashes);
  };
}

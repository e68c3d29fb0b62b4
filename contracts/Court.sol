// SPDX-License-Identifier: Apache-2.0
pragma solidity ^0.8.28;

import {ECDSA} from "@openzeppelin/contracts/utils/cryptography/ECDSA.sol";
import {EIP712} from "@openzeppelin/contracts/utils/cryptography/EIP712.sol";
import {Config} from "./libraries/Config.sol";
import {LeaseId} from "./libraries/RoundRecords.sol";
import {Market} from "./Market.sol";
import {StakeVault} from "./StakeVault.sol";
import {VerifierRegistry} from "./VerifierRegistry.sol";

/// @title Court
/// @notice Slashes a worker on the report of the job's verifier, which other verifiers have countersigned.
/// @dev A slash takes half of what the job has reserved. The signers share a fifth of that, and the rest is burnt.
/// Deploying the court deploys the registry, the market and the vault too. Nobody can replace any of them afterwards.
/// The addresses of the market's libraries are part of the court's creation code, so they are deployed first.
contract Court is EIP712 {
    struct Report {
        bytes32 job;
        LeaseId accused;
        address key; // The key of the lease. After a reorganization, the report must not fit another worker.
        address reporter;
        bytes32 violation; // The address of a key that follows from the false step's true result.
        bytes32 evidence; // The digest of the evidence.
    }

    bytes32 private constant REPORT_TYPEHASH =
        keccak256(
            "Report(bytes32 job,LeaseId accused,address key,address reporter,bytes32 violation,bytes32 evidence)"
            "LeaseId(uint16 slot,uint32 lease)"
        );
    bytes32 private constant LEASE_TYPEHASH = keccak256("LeaseId(uint16 slot,uint32 lease)");
    uint128 private constant REWARD_DIVISOR = 5;

    VerifierRegistry public immutable registry;
    Market public immutable market;
    StakeVault public immutable vault;
    /// @notice How many verifiers must sign a report besides the reporter.
    uint8 public immutable countersignatures;

    /// @param caseId The digest of the report.
    event StakeSlashed(
        bytes32 indexed job,
        bytes32 indexed caseId,
        address indexed worker,
        Report report,
        address[] countersigners,
        uint128 amount
    );

    error BadConfig(string field);
    error WrongCountersignerCount(uint256 given, uint256 expected);
    error WrongSignatureCount(uint256 given, uint256 expected);
    error DuplicateSigner(address signer);

    constructor(Config memory config) EIP712("Sentinel Court", "1") {
        _validateConfig(config);
        countersignatures = config.countersignatures;
        market = new Market(config);
        registry = market.registry();
        vault = market.vault();
    }

    /// @notice Slashes and bans the worker of a lease, and rewards the signers. Anybody may call it.
    /// @param countersigners Exactly `countersignatures` admitted verifiers other than the reporter.
    /// @param signatures One for each countersigner. All sign `reportDigest(report)`, each with a key of its own.
    function slash(
        Report calldata report,
        bytes calldata reporterSignature,
        address[] calldata countersigners,
        bytes[] calldata signatures
    ) external {
        address[] memory signers = _listSigners(report.reporter, countersigners);
        if (signatures.length != countersignatures) revert WrongSignatureCount(signatures.length, countersignatures);
        bytes32 caseId = reportDigest(report);
        _requireSigned(signers, caseId, _prepend(reporterSignature, signatures));
        _carryOut(report, caseId, countersigners, signers);
    }

    /// @notice Returns the EIP-712 digest that the reporter and the countersigners sign.
    function reportDigest(Report calldata report) public view returns (bytes32) {
        bytes32 accused = keccak256(abi.encode(LEASE_TYPEHASH, report.accused));
        bytes memory head = abi.encode(REPORT_TYPEHASH, report.job, accused);
        bytes memory tail = abi.encode(report.key, report.reporter, report.violation, report.evidence);
        return _hashTypedDataV4(keccak256(bytes.concat(head, tail)));
    }

    function _carryOut(
        Report calldata report,
        bytes32 caseId,
        address[] calldata countersigners,
        address[] memory signers
    ) private {
        (address worker, uint128 amount) = market.slashStake(report.job, report.accused, report.key, report.reporter);
        emit StakeSlashed(report.job, caseId, worker, report, countersigners, amount);
        uint128 share = amount / (REWARD_DIVISOR * uint128(signers.length));
        for (uint256 i = 0; i < signers.length; ++i) {
            vault.credit(report.job, signers[i], share);
            amount -= share;
        }
        vault.burn(amount);
    }

    function _listSigners(
        address reporter,
        address[] calldata countersigners
    ) private view returns (address[] memory signers) {
        uint256 count = countersigners.length;
        if (count != countersignatures) revert WrongCountersignerCount(count, countersignatures);
        signers = new address[](count + 1);
        signers[0] = reporter;
        for (uint256 i = 0; i < count; ++i) {
            signers[i + 1] = countersigners[i];
        }
    }

    /// @dev Each signer must be admitted, and sign itself or by its hot key. No account and no key may sign twice.
    function _requireSigned(address[] memory signers, bytes32 caseId, bytes[] memory signatures) private view {
        address[] memory keys = new address[](signers.length);
        for (uint256 i = 0; i < signers.length; ++i) {
            keys[i] = ECDSA.recover(caseId, signatures[i]);
            registry.requireAdmitted(signers[i]);
            vault.requireActsFor(signers[i], keys[i]);
            for (uint256 j = 0; j < i; ++j) {
                if (signers[j] == signers[i] || keys[j] == keys[i]) revert DuplicateSigner(signers[i]);
            }
        }
    }

    function _validateConfig(Config memory config) private view {
        if (address(config.token).code.length == 0) revert BadConfig("token");
        if (config.coordinator == address(0)) revert BadConfig("coordinator");
        if (config.coordinatorFeeBps > 10_000) revert BadConfig("coordinatorFeeBps");
        if (config.acceptancePeriod == 0) revert BadConfig("acceptancePeriod");
        if (config.gracePeriod == 0) revert BadConfig("gracePeriod");
        if (config.slashablePeriod == 0) revert BadConfig("slashablePeriod");
        if (config.minStake == 0) revert BadConfig("minStake");
        if (config.minDeposit > config.minStake) revert BadConfig("minDeposit");
        if (config.countersignatures == 0) revert BadConfig("countersignatures");
        if (config.bounds.maxStake < config.minStake) revert BadConfig("maxStake");
    }

    function _prepend(bytes calldata first, bytes[] calldata rest) private pure returns (bytes[] memory all) {
        all = new bytes[](rest.length + 1);
        all[0] = first;
        for (uint256 i = 0; i < rest.length; ++i) {
            all[i + 1] = rest[i];
        }
    }
}

// SPDX-License-Identifier: Apache-2.0
pragma solidity ^0.8.28;

import {ECDSA} from "@openzeppelin/contracts/utils/cryptography/ECDSA.sol";
import {EIP712} from "@openzeppelin/contracts/utils/cryptography/EIP712.sol";
import {ICourt} from "../interfaces/ICourt.sol";
import {IMarket} from "../interfaces/IMarket.sol";
import {IStakeVault} from "../interfaces/IStakeVault.sol";
import {IVerifierRegistry} from "../interfaces/IVerifierRegistry.sol";
import {BadConfig} from "../interfaces/Types.sol";

/// @title Court
/// @notice Checks the signatures of a report, and carries out its slash. See `ICourt`.
contract Court is ICourt, EIP712 {
    bytes32 private constant REPORT_TYPEHASH =
        keccak256(
            "Report(bytes32 job,LeaseId accused,address key,address reporter,bytes32 violation,bytes32 evidence)"
            "LeaseId(uint16 slot,uint32 lease)"
        );
    bytes32 private constant LEASE_TYPEHASH = keccak256("LeaseId(uint16 slot,uint32 lease)");
    uint128 private constant REWARD_DIVISOR = 5;

    IVerifierRegistry public immutable registry;
    IMarket public immutable market;
    IStakeVault public immutable vault;
    uint8 public immutable countersignatures;

    constructor(IMarket market_, uint8 countersignatures_) EIP712("Sentinel Court", "1") {
        if (countersignatures_ == 0) revert BadConfig("countersignatures");
        countersignatures = countersignatures_;
        market = market_;
        registry = market_.registry();
        vault = market_.vault();
    }

    /// @inheritdoc ICourt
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

    /// @inheritdoc ICourt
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

    function _prepend(bytes calldata first, bytes[] calldata rest) private pure returns (bytes[] memory all) {
        all = new bytes[](rest.length + 1);
        all[0] = first;
        for (uint256 i = 0; i < rest.length; ++i) {
            all[i + 1] = rest[i];
        }
    }
}

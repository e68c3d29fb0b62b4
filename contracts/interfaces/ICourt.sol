// SPDX-License-Identifier: Apache-2.0
pragma solidity ^0.8.28;

import {IMarket} from "./IMarket.sol";
import {IStakeVault} from "./IStakeVault.sol";
import {IVerifierRegistry} from "./IVerifierRegistry.sol";
import {LeaseId} from "./Types.sol";

/// @title ICourt
/// @notice Slashes a worker on the report of the job's verifier, which other verifiers have countersigned.
/// @dev A slash takes half of what the job has reserved. The signers share a fifth of that, and the rest is burnt.
interface ICourt {
    struct Report {
        bytes32 job;
        LeaseId accused;
        address key; // The key of the lease. After a reorganization, the report must not fit another worker.
        address reporter;
        bytes32 violation; // The address of a key that follows from the false step's true result.
        bytes32 evidence; // The digest of the evidence.
    }

    /// @param caseId The digest of the report.
    event StakeSlashed(
        bytes32 indexed job,
        bytes32 indexed caseId,
        address indexed worker,
        Report report,
        address[] countersigners,
        uint128 amount
    );

    error WrongCountersignerCount(uint256 given, uint256 expected);
    error WrongSignatureCount(uint256 given, uint256 expected);
    error DuplicateSigner(address signer);

    /// @notice Slashes and bans the worker of a lease, and rewards the signers. Anybody may call it.
    /// @param countersigners Exactly `countersignatures` admitted verifiers other than the reporter.
    /// @param signatures One for each countersigner. All sign `reportDigest(report)`, each with a key of its own.
    function slash(
        Report calldata report,
        bytes calldata reporterSignature,
        address[] calldata countersigners,
        bytes[] calldata signatures
    ) external;

    /// @notice Returns the EIP-712 digest that the reporter and the countersigners sign.
    function reportDigest(Report calldata report) external view returns (bytes32);

    /// @notice Returns how many verifiers must sign a report besides the reporter.
    function countersignatures() external view returns (uint8);

    /// @notice Returns the market whose workers this court slashes.
    function market() external view returns (IMarket);

    /// @notice Returns the market's vault.
    function vault() external view returns (IStakeVault);

    /// @notice Returns the market's registry.
    function registry() external view returns (IVerifierRegistry);
}

// SPDX-License-Identifier: Apache-2.0
pragma solidity ^0.8.28;

/// @title IVerifierRegistry
/// @notice Lists the verifiers that the network trusts.
/// @dev The owner admits and removes verifiers. Its other powers are `IMarket.resolvePay` and a pool's `Approval`.
interface IVerifierRegistry {
    event VerifierAdmitted(address indexed account);
    event VerifierRemoved(address indexed account);

    error AlreadyAdmitted(address account);
    error NotAdmitted(address account);
    error WasRemoved(address account);
    error OwnerIsRequired();

    /// @notice Lets an account verify jobs and countersign reports.
    function admit(address account) external;

    /// @notice Ends a verifier's jobs. The verifier can then neither record, settle, report nor countersign.
    function remove(address account) external;

    /// @notice Returns the admitted verifiers. The order changes with each removal.
    function listVerifiers() external view returns (address[] memory);

    /// @notice Reverts unless an account is a verifier now.
    function requireAdmitted(address account) external view;

    /// @notice Tells whether an account is a verifier now.
    function isAdmitted(address account) external view returns (bool);

    /// @notice Returns the owner of the network.
    function owner() external view returns (address);

    /// @notice Returns when a verifier was removed, or 0. A removal is final, so a job that it has ended stays ended.
    function removedAt(address account) external view returns (uint40);
}

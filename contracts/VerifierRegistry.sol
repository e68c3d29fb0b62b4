// SPDX-License-Identifier: Apache-2.0
pragma solidity ^0.8.28;

import {Ownable, Ownable2Step} from "@openzeppelin/contracts/access/Ownable2Step.sol";
import {ECDSA} from "@openzeppelin/contracts/utils/cryptography/ECDSA.sol";
import {EnumerableSet} from "@openzeppelin/contracts/utils/structs/EnumerableSet.sol";
import {StakeVault} from "./StakeVault.sol";

/// @title VerifierRegistry
/// @notice Lists the verifiers that the network trusts, and counts their signatures.
/// @dev The owner admits and removes verifiers. Its only other power is `Market.resolveSample`.
contract VerifierRegistry is Ownable2Step {
    using EnumerableSet for EnumerableSet.AddressSet;

    StakeVault public immutable vault;

    /// @notice When a verifier was removed, or 0. A removal is final, so a job that it has ended stays ended.
    mapping(address account => uint40) public removedAt;

    EnumerableSet.AddressSet private _admitted;

    event VerifierAdmitted(address indexed account);
    event VerifierRemoved(address indexed account);

    error AlreadyAdmitted(address account);
    error NotAdmitted(address account);
    error WasRemoved(address account);
    error OwnerIsRequired();
    error VerifiersNotAscending();
    error WrongSignatureCount(uint256 given, uint256 expected);
    error TooFewSignatures(uint256 valid, uint256 threshold);

    /// @dev The market creates the registry.
    constructor(address owner_, StakeVault vault_) Ownable(owner_) {
        vault = vault_;
    }

    /// @notice Lets an account verify jobs and countersign reports.
    function admit(address account) external onlyOwner {
        if (removedAt[account] != 0) revert WasRemoved(account);
        if (!_admitted.add(account)) revert AlreadyAdmitted(account);
        emit VerifierAdmitted(account);
    }

    /// @notice Voids a verifier's signatures, and ends each job that falls below its threshold.
    function remove(address account) external onlyOwner {
        if (!_admitted.remove(account)) revert NotAdmitted(account);
        removedAt[account] = uint40(block.timestamp);
        emit VerifierRemoved(account);
    }

    /// @notice Returns the admitted verifiers. The order changes with each removal.
    function listVerifiers() external view returns (address[] memory) {
        return _admitted.values();
    }

    /// @notice Reverts unless all accounts are admitted, and their addresses ascend, so that none occurs twice.
    function requireGroup(address[] calldata accounts) external view {
        for (uint256 i = 0; i < accounts.length; ++i) {
            if (i != 0 && accounts[i] <= accounts[i - 1]) revert VerifiersNotAscending();
            if (!isAdmitted(accounts[i])) revert NotAdmitted(accounts[i]);
        }
    }

    /// @notice Reverts unless enough of the verifiers are admitted and have signed, themselves or by their hot keys.
    /// @dev A key counts once, even if it acts for several verifiers. A bad signature is not counted, but it does not
    /// revert, so one verifier cannot spoil a record by changing its hot key just before the transaction.
    /// @param signatures One entry for each verifier, in their order. It is empty if the verifier has not signed.
    function requireSigned(
        address[] calldata verifiers,
        uint256 threshold,
        bytes32 digest,
        bytes[] calldata signatures
    ) external view {
        if (signatures.length != verifiers.length) revert WrongSignatureCount(signatures.length, verifiers.length);
        address[] memory counted = new address[](threshold);
        uint256 valid = 0;
        for (uint256 i = 0; i < verifiers.length && valid < threshold; ++i) {
            address key = _recoverOrZero(digest, signatures[i]);
            if (_contains(counted, key)) continue;
            if (isAdmitted(verifiers[i]) && vault.actsFor(verifiers[i], key)) counted[valid++] = key;
        }
        if (valid < threshold) revert TooFewSignatures(valid, threshold);
    }

    /// @notice Returns the time of the removal that left fewer than `threshold` of the verifiers, or the latest time.
    function quorumEndsAt(address[] calldata verifiers, uint256 threshold) external view returns (uint40 endsAt) {
        endsAt = type(uint40).max;
        for (uint256 i = 0; i < verifiers.length; ++i) {
            uint40 time = removedAt[verifiers[i]];
            if (time != 0 && time < endsAt && _countRemaining(verifiers, time) < threshold) endsAt = time;
        }
    }

    /// @notice Tells whether an account is a verifier now.
    function isAdmitted(address account) public view returns (bool) {
        return _admitted.contains(account);
    }

    /// @notice Always reverts, because without an owner nobody could remove a verifier that lies.
    function renounceOwnership() public pure override {
        revert OwnerIsRequired();
    }

    function _countRemaining(address[] calldata verifiers, uint40 time) private view returns (uint256 count) {
        for (uint256 i = 0; i < verifiers.length; ++i) {
            uint40 removed = removedAt[verifiers[i]];
            if (removed == 0 || removed > time) ++count;
        }
    }

    function _contains(address[] memory keys, address key) private pure returns (bool) {
        for (uint256 i = 0; i < keys.length; ++i) {
            if (keys[i] == key) return true;
        }
        return false;
    }

    function _recoverOrZero(bytes32 digest, bytes calldata signature) private pure returns (address signer) {
        (signer, , ) = ECDSA.tryRecoverCalldata(digest, signature);
    }
}
